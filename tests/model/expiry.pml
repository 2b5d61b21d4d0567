/* A value that expires, and one change that prolongs it (§17, expiry).
 *
 * Nodes 0 to 2 are correct. The fourth lies: it counts for every quorum, and may keep and show any certificate. Once
 * the header has had q votes that count, any client may ask for locks at any time. Later ballots only add holds, so the
 * model leaves them out.
 *
 * Each node has a clock of its own, which shows one of four periods. Two clocks differ by at most one period. A read
 * takes its answers at different times, but ends within the next period.
 *
 * Node 0 may lose its state once before the expiry, and take the reports of the other three. The liar then denies its
 * hold. It has not lied about its vote, because a node without its state counts among the f.
 */
#define BEFORE 0     /* before the expiry */
#define AFTER 1      /* up to gap + life after it */
#define CLOSED 2     /* up to twice that */
#define OVER 3       /* holds without a lock have ended */

#define BIT(n) (1 << (n))
#define HAS_QUORUM(set) (((set) & 1) + (((set) >> 1) & 1) + (((set) >> 2) & 1) >= 2)
#define ME BIT(_pid)
#define IS_SLOWEST (period[_pid] <= period[0] && period[_pid] <= period[1] && period[_pid] <= period[2])

byte period[3];
/* Sets of correct nodes. `counted` has the votes that the client counts, and `vouched` the answers of one read. */
byte counted, held, locked, vouched;
byte read_began;
bool is_certified, has_lost;
bool final = true;
bool never_prolonged = true;
bool never_missed = true;

#ifdef NO_TIMELY_VOTES
#define IS_TIMELY (period[_pid] <= AFTER)
#else
#define IS_TIMELY (period[_pid] == BEFORE)
#endif
#ifdef NO_HOLD
#define NEW_HOLD 0
#else
#define NEW_HOLD ME
#endif
#ifdef NO_END_OF_LOCKS
#define MAY_LOCK true
#else
#define MAY_LOCK (period[_pid] <= AFTER)
#endif
#ifdef NO_LOCK_KEEPS_HOLD
#define HOLDS ((held & ME) && period[_pid] < OVER)
#else
#define HOLDS ((held & ME) && (period[_pid] < OVER || (locked & ME)))
#endif
#ifdef NO_CLOCK_IN_ANSWERS
#define HAS_EXPIRED true
#else
#define HAS_EXPIRED (period[_pid] >= AFTER)
#endif
#ifdef NO_HOLDS_IN_REPORTS
#define REPORTED 0
#else
#define REPORTED (held & ~ME)
#endif

/* The header is decided once q nodes have locked it. A certain miss has q answers that vouch for the expiry. */
inline judge() {
    final = !(HAS_QUORUM(locked) && HAS_QUORUM(vouched));
    assert(final);
#ifdef ONLY_PROLONGS
    never_prolonged = !(HAS_QUORUM(locked) && period[0] == OVER);
    assert(never_prolonged);
#endif
#ifdef ONLY_MISSES
    never_missed = !(is_certified && HAS_QUORUM(vouched));
    assert(never_missed);
#endif
}

active [3] proctype node() {
    do
    :: d_step { period[_pid] < OVER && IS_SLOWEST -> printf("%d enters the next period\n", _pid); period[_pid]++;
                judge() }
    :: d_step { !is_certified && IS_TIMELY -> printf("%d votes\n", _pid);
                counted = counted | ME; held = held | NEW_HOLD; is_certified = HAS_QUORUM(counted); judge() }
    :: d_step { is_certified && MAY_LOCK -> printf("%d locks\n", _pid);
                locked = locked | ME; held = held | NEW_HOLD; judge() }
    :: d_step { IS_SLOWEST && !HAS_QUORUM(vouched) -> printf("a read begins\n");
                read_began = period[_pid]; vouched = 0 }
    :: d_step { period[_pid] <= read_began + 1 && HAS_EXPIRED && !HOLDS -> printf("%d vouches for the expiry\n", _pid);
                vouched = vouched | ME; judge() }
    :: d_step { _pid == 0 && !has_lost && is_certified && !locked && period[0] == BEFORE ->
                printf("0 loses its state, and recovers\n"); has_lost = true;
                held = (held & ~ME) | (REPORTED -> ME : 0) }
    od
}
