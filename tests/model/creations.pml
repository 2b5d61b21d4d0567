/* A write under the base of a failed creation (§6, commit rules 6 and 7; §8, rules 11 and 12).
 *
 * The base may arrive anywhere at any time. With RIVAL, so may a later base that nodes 0 and 1 have granted.
 * Node 3 lies, so it counts for every quorum, as a holder, as a peer that agrees, and as evidence.
 */
#define BIT(n) (1 << (n))
#define COUNT(set) (((set) & 1) + (((set) >> 1) & 1) + (((set) >> 2) & 1))
#define ME BIT(_pid)

/* Sets of correct nodes. */
byte base, field, rival;             /* They hold the first base, its field, or the later base. */
byte over_bases, over_field;         /* Their floors have passed both bases, or the field too. */
byte caught_up, stranded, given_up, confirmed;
#ifdef RIVAL
byte promised = 3;
#else
byte promised;
#endif
bool has_begun, is_over, is_acknowledged;
bool outlives;                       /* The field is late enough to prove that the later creation failed. */
bool lasts = true;

#ifdef NO_PROLONGED_PROMISE
#define MAY_DROP true
#else
#define MAY_DROP (outlives || is_over)
#endif
#ifdef NO_Q_HOLDERS
#define HOLDERS 2
#else
#define HOLDERS 3
#endif
#ifdef NO_FLOOR_OVER_FIELDS
#define COVERING over_bases
#else
#define COVERING ((field & ME) -> over_field : over_bases)
#endif
#ifdef NO_STRANDING
#define WITNESSES (COUNT(COVERING & ~base & ~rival) + 1)
#else
#define WITNESSES (COUNT(COVERING & ~base & ~rival & ~stranded) + 1)
#endif
#define TAKES_BASE (!((base | rival | over_bases) & ME))
#define IS_LATE ((field & ME) && outlives && !(given_up & ME))

inline take_field() {
#ifndef NO_RETURN_TO_LIFE
    given_up = given_up & ~(ME & ~field);
#endif
    field = field | ME
}

inline compare(peer) {
    printf("%d compares with %d\n", _pid, peer);
    base = base | ((base & BIT(peer)) && TAKES_BASE -> ME : 0);
    if
    :: (field & BIT(peer)) && (base & ME) -> take_field()
    :: (field & BIT(peer)) && !(base & ME) ->
       stranded = stranded | (((rival & ME) -> outlives : !(over_field & ME)) -> ME : 0)
    :: else -> stranded = stranded & ~(is_over -> ME : 0)
    fi;
    caught_up = caught_up | (is_over -> ME : 0)
}

active [3] proctype node() {
    do
    :: d_step { TAKES_BASE -> printf("%d gets the base\n", _pid); base = base | ME }
    :: d_step { has_begun && (base & ME) -> printf("%d gets the field\n", _pid); take_field();
                confirmed = confirmed | (is_over || (promised & ME) -> 0 : ME) }
    :: d_step { compare((_pid + 1) % 3) }
    :: d_step { compare((_pid + 2) % 3) }
    :: d_step { printf("%d passes the bases\n", _pid); over_bases = over_bases | ME }
    :: d_step { caught_up & over_bases & ME -> printf("%d passes the field\n", _pid); over_field = over_field | ME }
    :: d_step { (base & ME) && WITNESSES >= 2 -> printf("%d gives the key up\n", _pid); given_up = given_up | ME }
    :: d_step { given_up & ME -> printf("%d reaps the key\n", _pid); over_field = over_field | (field & ME);
                over_bases = over_bases | ME; base = base & ~ME; field = field & ~ME; given_up = given_up & ~ME }
#ifdef RIVAL
    :: d_step { (promised & ME) && MAY_DROP -> printf("%d drops its promise\n", _pid); promised = promised & ~ME }
    :: d_step { ((base | promised | ~over_bases) & ME) && (!IS_LATE || COUNT(rival) + 1 >= HOLDERS) ->
                printf("%d gets the later base\n", _pid); rival = rival | ME; promised = promised & ~ME;
                base = base & ~ME; field = field & ~ME; given_up = given_up & ~ME }
    :: d_step { rival & ME -> printf("%d reaps the later base\n", _pid);
                rival = rival & ~ME; over_bases = over_bases | ME }
#endif
    od
}

active proctype client() {
    if :: outlives = true :: skip fi;
    has_begun = true;
    d_step { is_over = true; is_acknowledged = COUNT(confirmed) + 1 >= 3; confirmed = 0 }
    d_step { is_acknowledged -> lasts = COUNT(field & ~given_up) >= 2; assert(lasts) }
}
