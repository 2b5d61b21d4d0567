/* Abandoned writes: agreement and lapsed locks (docs/internals/spec/17e-repair.md, rules 7 and 8).

   One slot, four nodes, and one write whose client may die at any step. The write creates the key, or deletes an entry
   that all nodes have. Any node may be away for any time. In half of the runs, node 3 lies: it signs anything, and
   agrees with everybody. repair.pml shows that these rules lose nothing. This model shows when they avoid a split.

   -DNO_<RULE> removes a rule. run.py lists the rules, and the property that each one protects. */

#define HAS(set, n) (((set) >> (n)) & 1)
#define COUNT(set) (HAS(set, 0) + HAS(set, 1) + HAS(set, 2) + HAS(set, 3))
#define ADD(set, n) set = set | (1 << (n))
#define REMOVE(set, n) set = set & ~(1 << (n))

/* The age of the write. */
#define FRESH 0    /* its client may still be at work */
#define OLD 1      /* nodes may forget it, and a delayed commit may still arrive */
#define ANCIENT 2  /* only nodes pass it on */
byte age;
bool deletes, acknowledged;

/* Sets of nodes. */
byte liars, granted, locked, lapsed, holders;
byte stale;                 /* they have the entry that the write deletes */
byte fenced;                /* their floor is above the write */
byte agreed[4];             /* the peers that agree with a node up to the write's time */
byte cleared[4];            /* those that did so when the write was ancient */

hidden byte takes_acknowledged, granters_stay_open, deletion_spreads, no_split;  /* the properties */

#define CORRECT(n) (!HAS(liars, n))
#define REFUSERS (fenced & ~(holders | stale | locked | lapsed))
#define TAKES(n) (CORRECT(n) && !HAS(holders | REFUSERS, n))

#ifdef NO_AGREEMENT
#define CAUGHT_UP(n) (age > FRESH)
#else
#define CAUGHT_UP(n) (COUNT(agreed[n] | liars) >= 2)
#endif
#ifdef NO_WAIT_FOR_LAGGING_PEER
#define LAGS(n, p) false
#else
#define LAGS(n, p) (HAS(holders, n) && HAS(stale, p))
#endif
#define AGREES(n, p) (age > FRESH && CORRECT(n) && CORRECT(p) && n != p && !(HAS(holders, p) && TAKES(n)) && !LAGS(n, p))
#ifdef NO_WAIT_FOR_ALL_PEERS
#define IS_CLEAR(n) (COUNT(cleared[n] | liars) >= 2)
#else
#define IS_CLEAR(n) (COUNT(cleared[n] | liars) == 3)
#endif
#ifdef LATE_CERTIFICATE  /* not a rule: somebody keeps the certificate for any time */
#define MAY_ARRIVE true
#else
#define MAY_ARRIVE (age < ANCIENT)
#endif

inline store(n) {
    ADD(holders, n); REMOVE(locked, n); REMOVE(lapsed, n); REMOVE(stale, n);
#ifndef NO_NEW_AGREEMENT_AFTER_STORING
    agreed[n] = 0;
#endif
    cleared[n] = 0
}

inline compare(n, p) {
    agreed[n] = (CAUGHT_UP(n) -> agreed[n] : agreed[n] | (1 << p));
    agreed[n] = (CAUGHT_UP(n) -> 15 : agreed[n]);  /* Which peers they were no longer matters. */
    cleared[n] = (age == ANCIENT && HAS(lapsed, n) -> cleared[n] | (1 << p) : 0)
}

inline lapse(n) {
    REMOVE(locked, n);
#ifndef NO_LAPSED_LOCK
    ADD(lapsed, n);
#endif
    ADD(fenced, n)
}

inline check() {
    takes_acknowledged = deletes || !acknowledged || !REFUSERS;
    assert(takes_acknowledged);
    no_split = deletes || COUNT(holders) < 2 || COUNT(REFUSERS) < 2;
    assert(no_split);
#ifndef ONLY_SPLITS
    granters_stay_open = deletes || !holders || !(REFUSERS & granted);
    assert(granters_stay_open);
#endif
    deletion_spreads = !deletes || !REFUSERS || COUNT(stale) < 2;
    assert(deletion_spreads)
}

#define STEP(guard, action) :: d_step { guard -> printf(#action); printf("\n"); action; check() }

#define FOR_PEER(n, p) STEP(AGREES(n, p), compare(n, p))

#define FOR_NODE(n) \
    STEP(age == FRESH && TAKES(n), ADD(granted, n); ADD(locked, n)) \
    STEP(TAKES(n) && (holders || MAY_ARRIVE && COUNT(granted | liars) >= 3), store(n)) \
    STEP(!deletes && CORRECT(n) && CAUGHT_UP(n), ADD(fenced, n)) /* the node forgets an entry of another slot */ \
    STEP(!deletes && HAS(locked, n) && CAUGHT_UP(n), lapse(n)) \
    STEP(HAS(lapsed, n) && IS_CLEAR(n), REMOVE(lapsed, n); cleared[n] = 0) \
    STEP(deletes && HAS(holders, n) && CAUGHT_UP(n), REMOVE(holders, n); ADD(fenced, n)) \
    FOR_PEER(n, 0) FOR_PEER(n, 1) FOR_PEER(n, 2) FOR_PEER(n, 3)

active proctype cluster() {
    atomic {
        if :: liars = 8 :: skip fi;
        if :: deletes = true; stale = 15 & ~liars :: skip fi
    }
    do
    FOR_NODE(0) FOR_NODE(1) FOR_NODE(2) FOR_NODE(3)
    STEP(age == FRESH && COUNT(holders | liars) >= 3, acknowledged = true)
    STEP(age < ANCIENT, age++)
    od
}
