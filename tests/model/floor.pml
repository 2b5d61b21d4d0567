/* The plain floor (§7), leftovers (§8, rule 11) and new generations (§6), for one key that nobody deletes.
 *
 * Node 3 lies, so it counts for every quorum and as every kind of evidence. With EMPTY, it is correct instead, and any
 * node may lose its state while no other one recovers. Pauses and reboots are orders in which a node does nothing.
 */
#ifdef EMPTY
#define LIARS 0
#else
#define LIARS 1
#endif
#define CORRECT (4 - LIARS)
#define BIT(n) (1 << (n))
#define HAS(set, n) (((set) >> (n)) & 1)
#define COUNT(set) (HAS(set, 0) + HAS(set, 1) + HAS(set, 2) + HAS(set, 3))

byte holders, confirmed, recovering; /* Sets of correct nodes. */
byte passed;                         /* The nodes whose plain floor is above the key. */
byte compared[4];                    /* For each node, the correct peers whose comparisons count. */
bool is_over, is_acknowledged;       /* The write's op_time has ended; q nodes confirmed it before that. */
bool lasts = true;

#ifdef NO_2F_PEERS
#define PEERS 1
#else
#define PEERS 2
#endif
#ifdef NO_CATCH_UP
#define CAUGHT_UP true
#else
#define CAUGHT_UP (COUNT(compared[_pid]) + LIARS >= PEERS)
#endif
#ifdef NO_WAIT_FOR_WRITES
#define SETTLED true
#else
#define SETTLED is_over
#endif
#ifdef NO_MARK_OF_RECOVERY
#define KNOWS(peer) true
#else
#define KNOWS(peer) !HAS(recovering, peer)
#endif
#ifdef NO_FLOOR_AS_EVIDENCE
#define WITNESSES (COUNT((BIT(CORRECT) - 1) & ~holders) + LIARS)
#else
#define WITNESSES (COUNT(passed & ~holders & ~recovering) + LIARS)
#endif
#ifdef NO_F_PLUS_1_DROPPED
#define NEEDED 1
#else
#define NEEDED 2
#endif
#define ME BIT(_pid)

inline compare(peer) {
    printf("%d compares with %d\n", _pid, peer);
    holders = holders | (HAS(holders, peer) && !(passed & ME) -> ME : 0);
    compared[_pid] = compared[_pid] | (SETTLED && KNOWS(peer) -> BIT(peer) : 0)
}

active [CORRECT] proctype node() {
    do
    :: d_step { !(passed & ME) -> printf("%d gets the commit\n", _pid);
                holders = holders | ME; confirmed = confirmed | (is_over -> 0 : ME) }
    :: d_step { !(recovering & ME) -> compare((_pid + 1) % CORRECT) }
    :: d_step { !(recovering & ME) -> compare((_pid + 2) % CORRECT) }
    :: d_step { !(recovering & ME) -> compare((_pid + CORRECT - 1) % CORRECT) }
    :: d_step { SETTLED && CAUGHT_UP -> printf("%d reaps a later key\n", _pid); passed = passed | ME }
#ifdef NO_PLAIN_FLOOR
    :: d_step { is_over -> printf("%d drops a later promise\n", _pid); passed = passed | ME }
#endif
    :: d_step { (holders & ME) && WITNESSES >= NEEDED -> printf("%d gives the key up\n", _pid);
                holders = holders & ~ME; passed = passed | ME }
#ifdef EMPTY
    :: d_step { !recovering -> printf("%d loses its state\n", _pid);
                recovering = ME; holders = holders & ~ME; passed = passed | ME; compared[_pid] = 0 }
    :: d_step { (recovering & ME) && is_over -> printf("%d has q reports\n", _pid); recovering = 0;
                holders = holders | (holders && !(passed & ~holders & ~ME) -> ME : 0) }
#ifdef NO_ENDLESS_RECOVERY
    :: d_step { (recovering & ME) && is_over -> printf("%d stops asking\n", _pid); recovering = 0 }
#endif
#endif
    od
}

/* An acknowledged key lasts if no q nodes grant a new generation, and no f+1 vouch for a miss. */
active proctype client() {
    d_step { is_over = true; is_acknowledged = COUNT(confirmed) + LIARS >= 3; confirmed = 0 }
    d_step { is_acknowledged -> lasts = COUNT(holders) >= 2 && WITNESSES < 2; assert(lasts) }
}
