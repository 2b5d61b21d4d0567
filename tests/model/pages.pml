/* The freeing of pages (docs/internals/redis-storage.md, "Roots and pages").

   One key, two gateways with one command each, and a sweeper. -DTWO_SWEEPERS or -DSURVIVOR replaces one gateway.
   The key begins as collection 0, with the pages 0 and 1. Gateway w may write page 1 + w, and create collection w.
   Any process may pause for ever at any step, which is also how it dies.
   Slots are compare-and-set registers: the other two models check that.
   -DNO_<RULE> removes a rule. run.py lists the rules, and the property that each one protects. */

#ifdef SURVIVOR  /* the check that unused pages go */
#define UNTIL_THE_END provided (!ended)
#else
#define UNTIL_THE_END
#endif

#define BIT(x) (1 << (x))
#define FIRST_PAGES 3
#define EMPTY_RECORD 255

/* The root's slot. A value is a set of pages, with their collection. Versions and headers are never used twice. */
typedef Root { byte pages, id, version; bool checked };  /* `checked`: the salt has the configuration's hash */
Root root, proposal;
byte header = 1;         /* 0: no entry. A tombstone or an expired root has a header, but no pages and no version */
byte proposer;           /* its proposal is locked: reads do not see it, and the next write finishes it */
byte marker;             /* its transaction has a mark in the slot */
byte winners;            /* the set of gateways whose proposal took effect */

byte owner[3];           /* the versions of the owner records. 0: none */
byte stored[3];          /* the set of pages of each collection */
bool revoked;            /* the writer of the first owner record is revoked */
bool steady = true;      /* the key has not expired */
bool ended;              /* the last check has run */

hidden byte i, whole, kept, freed;  /* `i` is scratch, the others are the properties */

#define MISSES(r) (r.pages & ~stored[r.id])

/* A gateway uses a checked root as it is. After the revocation, a key may be missing only if it has expired before. */
inline check() {
    whole = !(root.checked && MISSES(root));
    assert(whole);
    kept = !(steady && MISSES(root));
    assert(kept)
}

#define SET(r, p, c, v, k) \
    r.pages = p; r.id = (r.pages -> c : 0); r.version = (r.pages -> v : 0); r.checked = r.pages && (k)

inline finish() {
    if
    :: proposer ->
        SET(root, proposal.pages, proposal.id, proposal.version, proposal.checked);
        header = 10 * proposer;
        winners = winners | BIT(proposer);
        proposer = 0; marker = 0;
        SET(proposal, 0, 0, 0, false)
    :: else
    fi;
    check()
}

/* A reader aborts a transaction whose mark it meets. That is a write, so a locked decision comes first. */
inline unmark() {
    if :: marker -> finish() :: else fi;
    if :: marker -> header = 10 * marker + 1; marker = 0 :: else fi
}

inline rewrite(stamp) {
    finish();
    marker = 0;
    header = stamp;
#ifndef NO_NEW_VERSION
    root.version = (root.pages -> stamp : 0)
#endif
}

#define FREE(c, set) stored[c] = stored[c] & ~(set); check()

proctype gateway(byte w) UNTIL_THE_END {
    Root seen;
    byte pages, id, expected, record;
    bool current;  /* `revoked` when the command began */

    atomic { unmark(); SET(seen, root.pages, root.id, root.version, root.checked); current = revoked }

    /* Rules 5 and 6: the owner record first, then the pages. */
#ifndef NO_CHECK_AFTER_LOSS
    if
    :: seen.pages && !seen.checked ->
        atomic {
#ifndef NO_OWNER_AGAIN
            owner[seen.id] = (owner[seen.id] -> owner[seen.id] : 10 * w + 2);
#endif
#ifndef NO_EMPTY_OWNER
            record = owner[seen.id]
#endif
        }
        if
        :: atomic { record == EMPTY_RECORD || MISSES(seen) -> record = 0 }; goto delete
        :: atomic { record != EMPTY_RECORD && !MISSES(seen) -> record = 0 }
        fi
    :: else
    fi;
#endif

    /* Rule 1. */
    if
    :: atomic { seen.pages -> pages = seen.pages; id = seen.id }  /* PERSIST, or an edit that fits in the root */
    :: atomic {                                                   /* replace all pages except page 0 */
        seen.pages -> id = seen.id; pages = seen.pages & 1 | BIT(1 + w);
        stored[id] = stored[id] | BIT(1 + w)
    }
    :: atomic { id = w; owner[id] = 10 * w; pages = BIT(1 + w) }  /* a new collection */
       stored[id] = pages
    :: seen.pages ->
delete: pages = 0
    fi;

    /* Rule 2. Compare the version, then swap the header that was read. */
    atomic {
        unmark();
        if
#ifdef NO_EXPECTED_VERSION
        :: root.pages == seen.pages -> expected = header
#else
        :: root.version == seen.version -> expected = header
#endif
        :: else -> goto end
        fi
    }
#ifndef NO_EXPECTED_OWNER
    if
    :: !seen.pages ->  /* a transaction: mark, validate, decide */
        atomic {
            finish();
            if :: header == expected && !marker -> marker = w; header = 10 * w + 3; expected = header :: else -> goto end fi
        }
        if :: owner[id] == 10 * w :: else -> goto end fi
    :: else
    fi;
#endif
    atomic {
        finish();
        if
        :: header == expected -> proposer = w; SET(proposal, pages, id, 10 * w, current == revoked)
        :: else -> goto end
        fi
    }

    /* Rule 3: the commit, and then the pages that it replaced. */
#ifdef NO_COMMIT_BEFORE_FREE
    atomic { FREE(seen.id, seen.pages & ~pages) }
#endif
    atomic { if :: proposer == w -> finish() :: else fi }
    atomic { FREE(seen.id, (winners & BIT(w) -> seen.pages & ~pages : 0)) }
end:
    atomic { SET(seen, 0, 0, 0, false); pages = 0; id = 0; expected = 0; current = false }
}

#define NAMED(c) (root.id == (c) -> root.pages : 0)

inline rewrite_owner(c, stamp) {
#ifndef NO_REWRITE_OF_OWNER
    owner[c] = (owner[c] && owner[c] != EMPTY_RECORD -> stamp : owner[c])
#else
    skip
#endif
}

inline rewrite_root(c, stamp) {
#ifdef NO_REWRITE_OF_ROOT
    unmark();
#elif defined(NO_REWRITE_OF_EMPTY_SLOT)
    unmark();
    if :: root.pages -> rewrite(stamp) :: else fi;
#else
    rewrite(stamp);
#endif
    listed = listed & ~NAMED(c);
    unused = !NAMED(c)
}

/* Rules 4 and 6, for collection c. Time stops no gateway, so "listed twice" and "two sweeps" are one step each. */
inline sweep(c, stamp) {
#ifndef NO_LIST_BEFORE_REWRITE
    atomic { listed = stored[c] }
#endif
    if
    :: owner[c] && owner[c] != EMPTY_RECORD ->
#ifdef NO_OWNER_BEFORE_ROOT
        atomic { rewrite_root(c, stamp) }
        atomic { rewrite_owner(c, stamp) }
#else
        atomic { rewrite_owner(c, stamp) }
        atomic { rewrite_root(c, stamp) }
#endif
#ifdef NO_LIST_BEFORE_REWRITE
        atomic { listed = stored[c] & ~NAMED(c) }
#endif
    :: else ->
#ifdef NO_SEARCH_FOR_ROOT
        unused = true;
#else
        atomic { unmark(); unused = !NAMED(c) }
#endif
        atomic {
#ifndef NO_OWNER_AGAIN
            owner[c] = (unused || owner[c] -> owner[c] : stamp);  /* The root is there: rule 5. */
#endif
#ifndef NO_EMPTY_OWNER
            unused = unused && (!owner[c] || owner[c] == EMPTY_RECORD);
            owner[c] = (unused -> EMPTY_RECORD : owner[c]);
#endif
#ifdef NO_FREE_WITHOUT_OWNER
            unused = false;
#endif
            listed = (unused -> listed : 0)
        }
    fi;
    atomic { FREE(c, listed & 5) }  /* The pages go one by one. */
    atomic { FREE(c, listed); listed = 0 }
    atomic { owner[c] = (unused -> 0 : owner[c]); unused = false; c = 0 }
}

proctype sweeper(byte stamp) UNTIL_THE_END {
    byte c, listed;
    bool unused;
    atomic { if :: c = 0 :: c = 1 :: c = 2 fi; stored[c] }
    sweep(c, stamp)
}

/* All other processes die. Then two sweeps free each page of a collection that is gone, and each
   unused page of a root that does not count as missing. */
proctype survivor() {
    byte c, listed, turn;
    bool unused;
    atomic {
        finish();
        for (turn : 0 .. 5) { c = turn % 3; sweep(c, 90) }
        atomic {
            freed = true;
            for (i : 0 .. 2) { freed = freed && (!(stored[i] & ~NAMED(i)) || NAMED(i) && owner[i] == EMPTY_RECORD) }
            assert(freed)
        }
        ended = true
    }
}

init {
    atomic {
        SET(root, FIRST_PAGES, 0, 1, true);
        owner[0] = 1;
        stored[0] = FIRST_PAGES;
        run gateway(1);
        run sweeper(30);
#if defined(SURVIVOR)
        run survivor()
#elif defined(TWO_SWEEPERS)
        run sweeper(40)
#else
        run gateway(2)
#endif
    }
    do
    :: atomic { !ended && steady && root.pages -> steady = false; SET(root, 0, 0, 0, false) }  /* the key expires */
    :: atomic { !ended && header && !root.pages && !marker && !proposer -> header = 0 }       /* nodes forget the entry */
    :: atomic {                                                                    /* nodes drop the owner record */
        !ended && !revoked && owner[0] == 1 ->
        revoked = true; owner[0] = 0; root.checked = false; proposal.checked = false
    }
    od
}
