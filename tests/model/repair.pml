/* Obsolete entries (docs/internals/spec/17e-repair.md), with forgetting and recovery (docs/internals/spec/17-compare-and-set.md).

   One slot, three correct nodes and a liar. The liar has no state: it signs and claims anything. So q nodes are
   two correct nodes, q peers are both correct peers, and f+1 peers are one correct peer. Node 0 may lose its state.

   A header is a number, which is also its time and its ballot. 0 means none. ballots.pml has competing ballots.
   -DNO_<RULE> removes a rule. run.py lists the rules, and the property that each one protects. */

#define HEADERS 2

#define MIN(a, b) ((a) < (b) -> (a) : (b))
#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define HAS(set, x) (((set) >> (x)) & 1)
#define NEXT(n) ((n) == 2 -> 0 : (n) + 1)
#define PREVIOUS(n) ((n) == 0 -> 2 : (n) - 1)
#define NOBODY 3

/* Headers. */
byte last;                  /* the latest header with a lock certificate */
byte old;                   /* headers up to this one are gap + life old */
byte after[HEADERS + 1];    /* the predecessor */
byte tombstones, decided;   /* sets of headers */
byte grants;                /* the set of nodes that granted `last` */
byte done;                  /* the latest header that a client has reported */

/* Nodes. */
byte current[3], locked[3], lapsed[3];
byte floor[3];              /* of entries. Votes have a higher one, which covers only old headers */
byte compared[3];           /* the time that a comparison with a correct peer covers in this slot */
bool silent, lost;          /* node 0 */

/* Answers may be on their way for any time, so the highest answer that a node could ever give stays usable. */
byte named[3];              /* its fence of the slot */
byte called[3];             /* the time up to which it calls headers obsolete */
byte offered[3];            /* its fence of the shard, in this incarnation */

/* The question of rule 6. */
byte asker = NOBODY, wanted, awaited;
byte beside;                /* the highest lock that the answers show */
bool asked_before_loss;
bool outdated;              /* a successor of `wanted` was decided before the question */

/* Scratch values, which are not part of a state. */
hidden byte i, j, entry, lock, time, turn, obsolete, callers, promised_repair;
hidden byte no_stale_read, no_lost_entry, one_history, takes_latest, writable;  /* the properties */
byte replayed;              /* the header that the liar reports during the repair */
byte kept;                  /* the set of nodes that still have their comparisons then */
bool helps = true;          /* `helps`: the liar gives the answer that the asker needs */

#define SILENT(n) ((n) == 0 && silent)
#define LIVE(h) ((h) != 0 && !HAS(tombstones, h))
#define BEHIND(n) (current[n] && current[n] < done)
#define LATEST(n) MAX(current[n], locked[n])
#ifdef NO_FENCE_BELOW_LOCK
#define EMPTY_FENCE(n) floor[n]
#elif defined(NO_FENCE_BELOW_LAPSED_LOCK)
#define EMPTY_FENCE(n) (locked[n] -> MIN(floor[n], locked[n] - 1) : floor[n])
#else
#define EMPTY_FENCE(n) (locked[n] -> MIN(floor[n], locked[n] - 1) : (lapsed[n] -> lapsed[n] - 1 : floor[n]))
#endif
#ifdef NO_ZERO_FENCE_WHILE_SILENT
#define MUTE(n) false
#else
#define MUTE(n) SILENT(n)
#endif
#define FENCE(n) (MUTE(n) || current[n] -> 0 : MIN(old, EMPTY_FENCE(n)))
#define SHARD_FENCE(n) (current[n] && !MUTE(n) -> MIN(old, floor[n]) : FENCE(n))
#define DESCENDS(g, h) (after[g] == (h) || after[after[g]] == (h))

/* Rule 2. The peer p lists its slots now, and has named its fence at any earlier time. */
#if defined(NO_EXCEPTION_FOR_LISTED)
#define COVERED(n, p) offered[p]
#elif defined(NO_2F_COMPARISONS)
#define COVERED(n, p) old
#else
#define COVERED(n, p) (current[p] && !current[n] -> 0 : offered[p])
#endif

/* Nodes compare and answer after each step. That allows the most drops; `heal` also tries fewer comparisons. */
inline answer() {
    for (i : 0 .. 2) {
        named[i] = MAX(named[i], FENCE(i));
        offered[i] = MAX(offered[i], SHARD_FENCE(i))
    }
    for (i : 0 .. 2) {
        time = MAX(COVERED(i, NEXT(i)), COVERED(i, PREVIOUS(i)));
#ifndef NO_OWN_FENCE_IN_COMPARISON
        time = MIN(time, SHARD_FENCE(i));
#endif
        compared[i] = MAX(compared[i], time);
        time = MIN(FENCE(i), compared[i]);
        called[i] = MAX(called[i], time)
    }
    /* I5: a read that begins now cannot get an overwritten entry from q nodes. */
    no_stale_read = BEHIND(0) + BEHIND(1) + BEHIND(2) < 2;
    assert(no_stale_read)
}

/* Rule 4. Set `obsolete` to the time up to which node n learns that headers are obsolete. */
inline question(n) {
#ifdef NO_Q_FENCES
    obsolete = (helps -> MAX(named[NEXT(n)], named[PREVIOUS(n)]) : 0);
#else
    obsolete = (helps -> MIN(named[NEXT(n)], named[PREVIOUS(n)]) : 0);
#endif
#ifdef OWN_FENCE_BESIDE_LIAR  /* A node that lost its state counts its own fence. With the liar, these are two faults. */
    time = MAX(named[1], named[2]);
    obsolete = (SILENT(n) -> MAX(obsolete, MIN(time, floor[0])) : obsolete);
#endif
#if defined(NO_F_PLUS_1_WITNESSES)
    obsolete = (helps -> old : obsolete)
#elif !defined(NO_WITNESSES)
    time = (helps -> MAX(called[NEXT(n)], called[PREVIOUS(n)]) : MIN(called[NEXT(n)], called[PREVIOUS(n)]));
    obsolete = MAX(obsolete, time)
#endif
}

/* A reported value may go only after a header that replaces it was decided. */
inline check_replaced() {
    no_lost_entry = !LIVE(done);
    for (j : 1 .. HEADERS) { no_lost_entry = no_lost_entry || HAS(decided, j) && after[j] == done }
    assert(no_lost_entry)
}

/* Vote rules 1 and 5. The header is new, so it passes the other rules. */
#define HIDDEN(n) (HAS(tombstones, current[n]) && current[n] <= old)
#define FOLLOWS(n, d) (current[n] == (d) || !(d) && HIDDEN(n))
#define VOTES(n, d) (!SILENT(n) && FOLLOWS(n, d) && !locked[n])
#define CAN_PROPOSE(d) (last < HEADERS && VOTES(0, d) + VOTES(1, d) + VOTES(2, d) >= 2)

inline propose(d, deletes) {
    if
    :: d -> one_history = (decided >> d) == 1; assert(one_history)  /* I1, I2: d is the latest decided header */
    :: else -> check_replaced()
    fi;
    last++;
    after[last] = d;
    tombstones = tombstones | (deletes << last);
    grants = 0
}

#define CAN_GRANT(n) (last > old && last > floor[n] && !SILENT(n) && FOLLOWS(n, after[last]) && locked[n] != last)

inline grant(n) {
    locked[n] = last;
#ifndef NO_LOCK_ENDS_LAPSED_LOCK
    lapsed[n] = 0;
#endif
    if
    :: HAS(decided, last)
    :: !HAS(decided, last) && (grants & ~(1 << n)) -> decided = decided | (1 << last); grants = 0
    :: else -> grants = 1 << n
    fi
}

/* g is later than the live entry h, but does not descend from it. */
#ifdef NO_REFUSAL_OF_EARLIER_LINE
#define OTHER_LINE(g, h) false
#else
#define OTHER_LINE(g, h) (LIVE(h) && (g) > (h) && !DESCENDS(g, h))
#endif
#ifdef NO_OPEN_ABOVE_LOCK
#define OPEN(n, h) (locked[n] == (h))
#else
#define OPEN(n, h) (locked[n] && locked[n] <= (h))
#endif
#define EVICTED(n, h) (!current[n] && !OPEN(n, h) && !(lapsed[n] && lapsed[n] <= (h)) && (h) <= floor[n])
#define STORES(n, h) ((h) > current[n] && !EVICTED(n, h) && !OTHER_LINE(locked[n], h))

inline store(n, h) {
    current[n] = h;
    lapsed[n] = 0;
    locked[n] = (locked[n] > current[n] -> locked[n] : 0)
}

inline end_question(n) {
    if
    :: asker == n -> asker = NOBODY; wanted = 0; awaited = 0; beside = 0; asked_before_loss = false; outdated = false
    :: else
    fi
}

inline commit(n, h) {
#ifndef NO_COMMIT_ENDS_TAKE
    end_question(n);
#endif
    if
    :: STORES(n, h) -> store(n, h)
    :: else
    fi
}

#ifdef NO_EVICTED_ONLY_FOR_TOMBSTONES
#define EVICTED_CONFIRMS(h) true
#else
#define EVICTED_CONFIRMS(h) HAS(tombstones, h)
#endif
#define CONFIRMS(n, h) (current[n] == (h) || STORES(n, h) || current[n] > (h) && !OTHER_LINE(current[n], h) || \
                        EVICTED(n, h) && EVICTED_CONFIRMS(h))

/* A writer or a reader gets q confirmations, from all nodes except n. */
inline report(n, h) {
    commit(NEXT(n), h);
    commit(PREVIOUS(n), h);
    done = h;
    /* No later header may have started a new line over this value. */
    for (i : 1 .. HEADERS) {
        if
        :: i > h && HAS(decided, i) && !after[i] -> check_replaced()
        :: else
        fi
    }
}

inline forget(n) {
    called[n] = (HAS(tombstones, current[n]) -> MAX(called[n], current[n]) : called[n]);  /* rule 3 */
#ifndef NO_LIMIT_AFTER_FORGETTING
    compared[n] = (current[n] -> MIN(compared[n], current[n]) : compared[n]);
#endif
#ifndef NO_FLOOR_AFTER_FORGETTING
    floor[n] = MAX(floor[n], LATEST(n));
#endif
#ifndef NO_LAPSE_ONLY_ABOVE_NAMED_FENCE
    locked[n] = (current[n] && locked[n] <= offered[n] -> 0 : locked[n]);
#endif
    lapsed[n] = (lapsed[n] -> lapsed[n] : locked[n]);
    current[n] = 0;
    locked[n] = 0
}

#define CAN_FORGET(n) (LATEST(n) && LATEST(n) <= old && !LIVE(current[n]))
#define MAY_DROP(n) (LIVE(current[n]) && LATEST(n) <= old)

/* Rule 5. */
inline drop(n) {
#ifndef NO_DROP
    question(n);
    if
    :: current[n] <= obsolete ->
        if
        :: current[n] == done -> check_replaced()
        :: else
        fi;
        forget(n)
    :: else
    fi
#else
    skip
#endif
}

/* Rule 6. */
#define DIGEST(p) (locked[p] && after[locked[p]] != current[p] -> 0 : current[p])
#ifdef NO_TAKE
#define CAN_ASK(n, p) false
#else
#define CAN_ASK(n, p) (!current[n] && !SILENT(n) && LIVE(DIGEST(p)) && current[p] <= floor[n])
#endif

inline ask(n, p) {
    asker = n;
    wanted = current[p];
    beside = locked[p];
    for (j : 1 .. HEADERS) { outdated = outdated || HAS(decided, j) && after[j] == wanted }
#ifdef NO_Q_DIGESTS
    awaited = NOBODY
#else
    awaited = 3 - n - p
#endif
}

inline take() {
#ifndef NO_LOCK_WITH_TAKEN_ENTRY
    locked[asker] = beside;
#endif
    takes_latest = !outdated || locked[asker];
    assert(takes_latest);
    store(asker, wanted);
    end_question(asker)
}

inline lose_state() {
    end_question(0);
    asked_before_loss = asker != NOBODY;
    lost = true; silent = true;
    current[0] = 0; locked[0] = 0; lapsed[0] = 0; compared[0] = 0;
    floor[0] = last;
#ifndef NO_INCARNATION
    offered[0] = 0
#endif
}

#ifdef NO_END_OF_QUESTION
#define CAN_RECOVER (silent && floor[0] <= old)
#else
/* A question ends sooner than a recovery. */
#define CAN_RECOVER (silent && floor[0] <= old && !asked_before_loss)
#endif
#define USABLE(h) ((h) > obsolete -> (h) : 0)
#define DOUBTS(p) (!current[p] && floor[p] >= time)
#ifdef HOLDERS_END_DOUBT  /* not a rule: f+1 peers show the entry, and nobody shows a later lock */
#define IS_HELD(z, whole) (whole && z == entry && !lock && (DIGEST(1) == entry || DIGEST(2) == entry))
#else
#define IS_HELD(z, whole) false
#endif

/* Recovery rules 3 to 5. The liar reports the header z: as an entry if it is decided and `whole`, else as a lock. */
inline recover(z, whole, asks) {
    question(0);
#ifdef NO_IGNORING_OBSOLETE_REPORTS
    obsolete = 0;
#endif
    obsolete = (asks -> obsolete : 0);
    entry = MAX(current[1], current[2]);
    entry = (whole && HAS(decided, z) -> MAX(entry, z) : entry);
    entry = USABLE(entry);
    lock = MAX(locked[1], locked[2]);
    lock = MAX(lock, z);
    lock = (lock > MAX(entry, current[0]) -> USABLE(lock) : 0);
    entry = (entry > current[0] -> entry : 0);
    time = (entry -> entry : lock);  /* the earlier of the two */
    if
#ifndef NO_DOUBT
    :: time && (DOUBTS(1) || DOUBTS(2)) && !IS_HELD(z, whole) || OTHER_LINE(lock, entry)
#else
    :: false
#endif
    :: else ->
        current[0] = MAX(current[0], entry);
        locked[0] = lock;
#ifndef NO_END_OF_QUESTION
        named[0] = 0; called[0] = 0;
#endif
        silent = false
    fi
}

/* "When a slot is repaired". The last header was reported, and faults end here. If a condition of that table holds,
   the nodes repair the slot. All three correct nodes then have to vote for one header, so the liar may fail too. */
#define WITNESS(n) (FENCE(n) >= done && compared[n] >= done)
#define GETS(n) (current[n] || !EVICTED(n, done) || helps && current[NEXT(n)] == done && current[PREVIOUS(n)] == done)

#define AGREE(d) (VOTES(0, d) && VOTES(1, d) && VOTES(2, d))
#define WRITABLE AGREE((LIVE(done) -> done : 0))
/* A peer helps only if its fence can cover the header z that the liar reports. */
#ifdef LOW_FENCE_ANSWERS
#define COVERS(n, z) true
#else
#define COVERS(n, z) (LATEST(n) >= (z) || floor[n] >= (z))
#endif

hidden byte x, y;

/* Only answers from now on count, and no further comparison takes place. */
inline answer_afresh() {
    for (i : 0 .. 2) { named[i] = FENCE(i); called[i] = MIN(named[i], compared[i]) }
}

inline heal(z) {
    printf("heal: the liar helps: %d, and reports %d; comparisons stay at the set %d\n", helps, z, kept);
    old = last;
    for (x : 0 .. 2) { compared[x] = (HAS(kept, x) -> compared[x] : 0) }
    if
    :: LIVE(done) -> promised_repair = (silent || GETS(0)) && GETS(1) && GETS(2)
    :: else ->
        callers = WITNESS(0) + WITNESS(1) + WITNESS(2) + helps;
        promised_repair = callers >= 2 || helps && (!silent || !BEHIND(1) && !BEHIND(2) && COVERS(1, z) && COVERS(2, z))
    fi;
    turn = 0;
    do
    :: promised_repair && !WRITABLE && turn < 4 ->
        turn++;
        for (x : 0 .. 2) {
            for (y : 0 .. 2) {
                if
                :: STORES(x, current[y]) -> store(x, current[y])  /* anti-entropy */
                :: helps && CAN_ASK(x, y) && !locked[x] && DIGEST(NEXT(x)) == DIGEST(PREVIOUS(x)) ->
                    store(x, current[y])
                :: else
                fi
            }
        }
        answer_afresh();
        for (x : 0 .. 2) {
            if
            :: CAN_FORGET(x) -> forget(x)
            :: MAY_DROP(x) -> drop(x)
            :: else
            fi;
            lapsed[x] = (helps -> 0 : lapsed[x])
        }
        answer_afresh();
        if
        :: CAN_RECOVER -> recover(z, true, true)
        :: else
        fi
    :: else -> break
    od;
    writable = !promised_repair || WRITABLE;
    assert(writable)
}

/* Each step is atomic, and any enabled step may come next. Spin needs the `skip` after a loop. */
#define STEP(guard, action) :: d_step { guard -> printf(#action); printf("\n"); action; skip }

#define FOR_PEER(n, p) STEP(asker == NOBODY && CAN_ASK(n, p), ask(n, p))

#define FOR_ENTRY(n, h) \
    STEP(HAS(decided, h) && STORES(n, h), commit(n, h)) \
    STEP(HAS(decided, h) && h > done && CONFIRMS(NEXT(n), h) && CONFIRMS(PREVIOUS(n), h), report(n, h))

#define FOR_NODE(n) \
    STEP(CAN_GRANT(n), grant(n)) \
    STEP(CAN_FORGET(n), forget(n)) \
    STEP(lapsed[n], lapsed[n] = 0) /* at any time, because memory may run out */ \
    STEP(MAY_DROP(n), drop(n)) \
    STEP(floor[n] < old, floor[n] = old) /* the node forgets an entry of another slot */ \
    FOR_PEER(n, NEXT(n)) FOR_PEER(n, PREVIOUS(n)) \
    FOR_ENTRY(n, 1) FOR_ENTRY(n, 2)

#define FOR_REPORT(h, whole) \
    STEP(CAN_RECOVER && h <= last, recover(h, whole, true)) \
    STEP(CAN_RECOVER && h <= last, recover(h, whole, false))

#define FOR_HEADER(h) \
    STEP(CAN_PROPOSE(h), propose(h, 0)) \
    STEP(CAN_PROPOSE(h), propose(h, 1)) \
    FOR_REPORT(h, true) FOR_REPORT(h, false)

/* Return to the first state, so that the check adds no states. */
inline clear() {
    last = 0; old = 0; tombstones = 0; decided = 0; grants = 0; done = 0; silent = false; lost = false; helps = true;
    for (i : 0 .. HEADERS) { after[i] = 0 }
    for (i : 0 .. 2) {
        current[i] = 0; locked[i] = 0; lapsed[i] = 0; floor[i] = 0;
        compared[i] = 0; named[i] = 0; called[i] = 0; offered[i] = 0
    }
}

#define CAN_HEAL(z) (done && done == last && !WRITABLE && asker == NOBODY && (z == 0 || silent && z <= last))

active proctype cluster() {
    do
    :: atomic { if
    FOR_NODE(0) FOR_NODE(1) FOR_NODE(2)
    FOR_HEADER(0) FOR_HEADER(1) FOR_HEADER(2)
    STEP(old < last, old++; grants = (old == last -> 0 : grants))
    STEP(!lost, lose_state())
    STEP(asker != NOBODY && awaited != NOBODY && DIGEST(awaited) == wanted, beside = MAX(beside, locked[awaited]); awaited = NOBODY)
    STEP(asker != NOBODY && awaited == NOBODY && !LATEST(asker), take())
    STEP(asker != NOBODY, end_question(asker))
    fi; d_step { answer() } }
#ifndef SAFETY_ONLY
    :: atomic {
        CAN_HEAL(0);
        if :: helps = true :: helps = false fi;
        if
        :: replayed = 0
        :: CAN_HEAL(1) -> replayed = 1
        :: CAN_HEAL(2) -> replayed = 2
        fi;
        if :: kept = 7 :: !LIVE(done) -> select(kept : 0 .. 6) fi;
        d_step { heal(replayed); clear(); replayed = 0; kept = 0 }
    }
#endif
    od
}
