/* Votes, locks, forgetting and recovery (docs/internals/spec/17-compare-and-set.md), with ballots that compete.

   One slot, three correct nodes and a liar. The liar has no state: it signs and claims anything. So q nodes are
   two correct nodes. Node 0 may lose its state. repair.pml has the rules for obsolete entries.

   A ballot is a number, which is also its time. It proposes a new header of the same number, or finishes an earlier
   header. Its requests may reach each node at any time, or never.
   With REVOCATION, nobody deletes or loses state. One writer is revoked, who may have written any headers so far.
   -DNO_<RULE> removes a rule. run.py lists the rules, and the property that each one protects. */

#define BALLOTS 3

#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define HAS(set, x) (((set) >> (x)) & 1)
#define QUORUM 7

/* Ballots. 0 means none. */
byte last;                   /* the latest ballot */
byte expired;                /* ballots up to this one are `life` old */
byte header[BALLOTS + 1];    /* the header that the ballot proposes */
byte shown[BALLOTS + 1];     /* the ballot of the lock certificate in its Vote */
byte votes[BALLOTS + 1], grants[BALLOTS + 1];  /* sets of nodes, or QUORUM */
byte after[BALLOTS + 1];     /* a header's predecessor */
byte tombstones;             /* a set of headers */
byte revoked;                /* the revoked writer's headers, which count as tombstones too */
bool has_revoked;
bool forgotten;              /* some node has forgotten an entry or a lock, or has ignored an overdue one */

/* Nodes. `certified` and `locked` are the ballots of the certificates of the entry and the lock. */
byte certified[3], locked[3], promised[3], floor[3];
bool silent, lost;           /* node 0 */

/* Scratch values, which are not part of a state. */
hidden byte i, j, entry, lock, time, accepting;
hidden byte chain, writable;  /* the properties */

#define SILENT(n) ((n) == 0 && silent)
#define CURRENT(n) header[certified[n]]
#define LATEST(n) MAX(certified[n], locked[n])
#define LOCKABLE(b) (votes[b] == QUORUM)
#define DECIDED(b) (grants[b] == QUORUM)
#define DESCENDS(g, h) ((g) == (h) || after[g] == (h) || after[after[g]] == (h) || after[after[after[g]]] == (h))
#define FIRST(g) (after[after[g]] -> after[after[g]] : (after[g] -> after[g] : (g)))

/* Overdue entries and locks. The waits after an isolation and for a catch-up only take some of these votes away. */
#define MAY_GO(n) (!certified[n] || HAS(tombstones | revoked, CURRENT(n)))
#if defined(NO_OVERDUE_LOCK)
#define OVERDUE(n) false
#elif defined(NO_WAIT_UNTIL_OVERDUE)
#define OVERDUE(n) true
#else
#define OVERDUE(n) (locked[n] <= expired)
#endif
#ifdef NO_GAP_AFTER_OVERDUE_LOCK
#define FAR_LATER(n, h) true
#else
#define FAR_LATER(n, h) ((h) > locked[n])
#endif
#ifdef NO_VALUE_KEEPS_OVERDUE_LOCK
#define IGNORES_LOCK(n, h) (OVERDUE(n) && FAR_LATER(n, h))
#else
#define IGNORES_LOCK(n, h) (OVERDUE(n) && FAR_LATER(n, h) && !after[h])
#endif
#define IGNORES_ENTRY(n, h) (certified[n] && certified[n] <= expired && MAY_GO(n) && !after[h] && (h) > certified[n] && \
                             (!after[header[locked[n]]] || IGNORES_LOCK(n, h)))

/* Vote rules 1 to 5. */
#ifdef NO_PREDECESSOR_CHECK
#define FOLLOWS(n, h) true
#else
#define FOLLOWS(n, h) (after[h] == CURRENT(n) || IGNORES_ENTRY(n, h))
#endif
#define ABOVE_FLOOR(n, h) (certified[n] -> (h) > CURRENT(n) : (h) > floor[n] || header[locked[n]] == (h))
#define IN_TIME(n, b) ((b) <= last && (b) > expired && (b) > floor[n])
#ifdef NO_FINISH_OF_REVOKED
#define MAY_FINISH(h) (!HAS(revoked, h))
#else
#define MAY_FINISH(h) true
#endif
#define ALLOWED(b) (!HAS(revoked, header[b]) || (shown[b] || LOCKABLE(b)) && MAY_FINISH(header[b]))
#define ADMITS(n, b) (IN_TIME(n, b) && ALLOWED(b) && !SILENT(n) && FOLLOWS(n, header[b]) && ABOVE_FLOOR(n, header[b]))
#if defined(NO_LOCKED_REFUSAL)
#define UNLOCKED(n, h, proof) true
#elif defined(NO_HIGHER_CERTIFICATE)
#define UNLOCKED(n, h, proof) (!locked[n] || header[locked[n]] == (h) || (proof))
#elif defined(NO_UNLOCKING)
#define UNLOCKED(n, h, proof) (!locked[n] || header[locked[n]] == (h))
#else
#define UNLOCKED(n, h, proof) (!locked[n] || header[locked[n]] == (h) || (proof) > locked[n])
#endif
#define CAN_VOTE(n, b) (ADMITS(n, b) && (b) > promised[n] && \
                        (UNLOCKED(n, header[b], shown[b]) || IGNORES_LOCK(n, header[b])))
#ifdef NO_PROMISE_AT_LOCK
#define CAN_GRANT(n, b) (ADMITS(n, b) && LOCKABLE(b) && (b) > locked[n])
#else
#define CAN_GRANT(n, b) (ADMITS(n, b) && LOCKABLE(b) && (b) >= promised[n] && (b) != locked[n])
#endif
#define WITH(set, n) ((set) & ~(1 << (n)) -> QUORUM : 1 << (n))

inline begin(h, d, deletes, proof) {
    last++;
    header[last] = h;
    shown[last] = proof;
    if
    :: !proof -> after[last] = d; tombstones = tombstones | (deletes << last)
    :: else
    fi
}

inline vote(n, b) {
    forgotten = forgotten || IGNORES_ENTRY(n, header[b]) || !UNLOCKED(n, header[b], shown[b]);
    promised[n] = b;
    votes[b] = WITH(votes[b], n)
}

inline grant(n, b) {
    promised[n] = MAX(promised[n], b);
    locked[n] = b;
    grants[b] = WITH(grants[b], n)
}

#ifdef NO_REVOKED_ENTRY_STAYS
#define MAY_STORE(h) (!HAS(revoked, h))
#else
#define MAY_STORE(h) true
#endif
#define STORES(n, b) (DECIDED(b) && MAY_STORE(header[b]) && header[b] > CURRENT(n) && ABOVE_FLOOR(n, header[b]))

inline store(n, b) {
    certified[n] = b;
    promised[n] = (promised[n] -> MAX(promised[n], b) : 0);
#ifdef NO_LATER_LOCK_STAYS
    locked[n] = 0
#else
    locked[n] = (locked[n] > certified[n] && header[locked[n]] > CURRENT(n) -> locked[n] : 0)
#endif
}

#define CAN_FORGET(n) (LATEST(n) && LATEST(n) <= expired && !promised[n] && MAY_GO(n))

inline forget(n) {
    forgotten = true;
    certified[n] = 0;
    locked[n] = 0;
#ifndef NO_FLOOR_AFTER_FORGETTING
    floor[n] = MAX(floor[n], expired)
#endif
}

/* The oldest ballot expires. Signatures short of a quorum, and promises, no longer matter. */
inline tick() {
    expired++;
    shown[expired] = 0;
    votes[expired] = (LOCKABLE(expired) -> QUORUM : 0);
    grants[expired] = (DECIDED(expired) -> QUORUM : 0);
    if
    :: !LOCKABLE(expired) -> header[expired] = 0; after[expired] = 0; tombstones = tombstones & ~(1 << expired);
       revoked = revoked & ~(1 << expired)
    :: else
    fi;
    for (i : 0 .. 2) { promised[i] = (promised[i] > expired -> promised[i] : 0) }
}

/* Epoch rules 14 and 16: the nodes change nothing. Without these rules, they drop entries or locks below a floor. */
inline revoke(headers) {
    has_revoked = true;
    revoked = headers;
    for (i : 0 .. 2) {
        if
#ifdef NO_REVOKED_ENTRY_STAYS
        :: HAS(revoked, CURRENT(i)) -> floor[i] = MAX(floor[i], certified[i]); certified[i] = 0
#endif
#ifdef NO_REVOKED_LOCK_STAYS
        :: HAS(revoked, header[locked[i]]) -> floor[i] = MAX(floor[i], locked[i]); locked[i] = 0
#endif
        :: else -> skip
        fi
    }
}

inline lose_state() {
    lost = true;
    certified[0] = 0; locked[0] = 0; promised[0] = 0;
    floor[0] = last;
    silent = true
}

#ifdef NO_WAIT_BEFORE_REPORTS
#define CAN_RECOVER silent
#else
#define CAN_RECOVER (silent && floor[0] <= expired)
#endif
#ifdef NO_2F_PLUS_1_REPORTS
#define SECOND 1
#else
#define SECOND 2
#endif
#define HIGHER(a, b) (header[a] > header[b] -> (a) : (b))
#define DOUBTS(p) (!certified[p] && floor[p] >= time)

/* Recovery rules 3 to 5. The liar reports the entry of ballot e and the lock of ballot l. */
inline recover(e, l) {
    entry = HIGHER(certified[1], certified[SECOND]);
    entry = HIGHER(e, entry);
    entry = HIGHER(entry, certified[0]);
    lock = MAX(locked[1], locked[SECOND]);
    lock = MAX(lock, l);
#ifdef NO_LOCKS_IN_REPORTS
    lock = 0;
#endif
    lock = (lock > entry && header[lock] != header[entry] -> lock : 0);
    time = MAX(header[entry], header[lock]);
    if
    :: time && (DOUBTS(1) || DOUBTS(SECOND))
    :: else -> certified[0] = entry; locked[0] = lock; floor[0] = MAX(floor[0], expired); silent = false
    fi
}

inline check() {
    /* I1, and with it I2: a lock certificate above a decided ballot continues that header's line. Only after a node
       has forgotten something, and the decided header is old, may it belong to a later line. */
    for (i : 1 .. BALLOTS) {
        for (j : i + 1 .. BALLOTS) {
            chain = !DECIDED(i) || !LOCKABLE(j) || DESCENDS(header[j], header[i]) ||
                    forgotten && header[i] <= expired && FIRST(header[j]) > i;
#ifndef ONLY_BLOCKS
            assert(chain)
#endif
        }
    }
}

/* Liveness: the liar is mute, and one client is left. It commits the highest entry at all nodes. Then it proposes the
   header of the highest lock, or else a new one. All three correct nodes have to vote for it. Slots in which a node
   has forgotten or lost something are left to repair.pml. */
#define ENTRY_AT(n) (header[entry] > CURRENT(n))
#define TAKES_ENTRY(n) (!ENTRY_AT(n) || certified[n] || header[entry] > floor[n])
#define LOCK_STAYS(n) (locked[n] && (!ENTRY_AT(n) || locked[n] > entry && header[locked[n]] > header[entry]))
#define VACANT(n) (MAY_GO(n) && LATEST(n) <= expired)
#define BEGINS_AGAIN(n) (FOLLOWS(n, last + 1) && (!locked[n] || IGNORES_LOCK(n, last + 1)))

inline check_progress() {
    entry = HIGHER(certified[0], certified[1]);
    entry = HIGHER(entry, certified[2]);
    lock = 0;
    for (i : 0 .. 2) { lock = (LOCK_STAYS(i) -> MAX(lock, locked[i]) : lock) }
    accepting = 0;
    for (i : 0 .. 2) { accepting = accepting + (TAKES_ENTRY(i) && (!LOCK_STAYS(i) || UNLOCKED(i, header[lock], lock))) }
    writable = forgotten || lost ||
               accepting == 3 && (!lock || after[header[lock]] == header[entry] && MAY_FINISH(header[lock]));
    assert(writable);
    /* If no node has a value or a recent lock, a new first header needs no pause in the votes of other clients. */
    if
    :: last < BALLOTS && !silent && VACANT(0) && VACANT(1) && VACANT(2) ->
       writable = BEGINS_AGAIN(0) && BEGINS_AGAIN(1) && BEGINS_AGAIN(2);
       assert(writable)
    :: else
    fi
}

/* Each step is atomic, and any enabled step may come next. Spin needs the `skip` after a loop. */
#define STEP(guard, action) :: d_step { guard -> printf(#action); printf("\n"); action; skip }

#define FOR_REQUEST(n, b) \
    STEP(CAN_VOTE(n, b), vote(n, b)) \
    STEP(CAN_GRANT(n, b), grant(n, b)) \
    STEP(STORES(n, b), store(n, b))

#define CAN_FOLLOW(b) (last < BALLOTS && (CURRENT(0) == b || CURRENT(1) == b || CURRENT(2) == b))
#define CAN_REPORT(e, l) (CAN_RECOVER && (e == 0 || DECIDED(e)) && (l == 0 || LOCKABLE(l)))
#define FOR_REPORT(e, l) STEP(CAN_REPORT(e, l), recover(e, l))

#ifdef REVOCATION
#define MAY_DELETE false
#define MAY_LOSE false
#define FOR_WRITER(headers) STEP(!has_revoked && (headers) < (2 << last), revoke(headers))
#else
#define MAY_DELETE true
#define MAY_LOSE true
#define FOR_WRITER(headers)
#endif

#define FOR_BALLOT(b) \
    FOR_REQUEST(0, b) FOR_REQUEST(1, b) FOR_REQUEST(2, b) \
    STEP(CAN_FOLLOW(b), begin(last, b, 0, 0)) \
    STEP(MAY_DELETE && CAN_FOLLOW(b), begin(last, b, 1, 0)) \
    STEP(last < BALLOTS && LOCKABLE(b), begin(header[b], 0, 0, b)) \
    FOR_REPORT(b, 0) FOR_REPORT(0, b) FOR_REPORT(1, b) FOR_REPORT(2, b)

active proctype cluster() {
    do
    :: atomic { if
    FOR_BALLOT(1) FOR_BALLOT(2) FOR_BALLOT(3)
    FOR_REPORT(0, 0)
    FOR_WRITER(2) FOR_WRITER(4) FOR_WRITER(6) FOR_WRITER(8) FOR_WRITER(10) FOR_WRITER(12) FOR_WRITER(14)
    STEP(last < BALLOTS, begin(last, 0, 0, 0))
    STEP(CAN_FORGET(0), forget(0))
    STEP(CAN_FORGET(1), forget(1))
    STEP(CAN_FORGET(2), forget(2))
    STEP(expired < last, tick())
    STEP(MAY_LOSE && !lost, lose_state())
    fi; d_step { check(); check_progress(); skip } }
    od
}
