/* An unfinished deletion, and a much later field (§6, commit rule 8; §7, recovery rule 7; §9, former keys 7).
 *
 * The deletion may arrive anywhere at any time. Node 3 may lose its state once, after the write of the field.
 * With LIAR, node 3 counts for every quorum and as a holder instead. With FORMER, the deletion's writer has left, and
 * holds it back until the field is acknowledged.
 */
#define BIT(n) (1 << (n))
#define COUNT(set) (((set) & 1) + (((set) >> 1) & 1) + (((set) >> 2) & 1) + (((set) >> 3) & 1))
#define ME BIT(_pid)
#ifdef LIAR
#define LIARS 1
#define CORRECT 3
#else
#define LIARS 0
#define CORRECT 4
#endif

/* Sets of correct nodes. The floor of an empty node keeps both entries out. */
byte field, deleted, empty_nodes, confirmed;
bool is_over, is_acknowledged, has_lost;
bool lasts = true;

#define HAS_HOLDERS (COUNT(deleted) + LIARS >= 2)
#if defined(NO_LATE_ENDS)
#define IS_HARMLESS true
#elif defined(FORMER) && !defined(NO_QUESTION_FOR_FIELDS)
#define IS_HARMLESS (!(field & ME) && 4 - COUNT(field) >= 3)
#else
#define IS_HARMLESS (!(field & ME))
#endif
#ifdef FORMER
#define IS_SENT is_over
#else
#define IS_SENT true
#endif
#ifdef NO_LATE_ENDS_IN_REPORTS
#define IS_PROVEN true
#else
#define IS_PROVEN (HAS_HOLDERS || !field)
#endif

active [CORRECT] proctype node() {
    do
    :: d_step { !((deleted | empty_nodes) & ME) -> printf("%d gets the field\n", _pid); field = field | ME;
                confirmed = confirmed | (is_over -> 0 : ME) }
    :: d_step { IS_SENT && !(empty_nodes & ME) && (IS_HARMLESS || HAS_HOLDERS) ->
                printf("%d gets the deletion\n", _pid); deleted = deleted | ME; field = field & ~ME }
    :: d_step { deleted & ME -> printf("%d reaps\n", _pid); deleted = deleted & ~ME; empty_nodes = empty_nodes | ME }
    :: d_step { _pid == 3 && is_over && !has_lost -> printf("3 loses its state\n"); has_lost = true;
                field = field & ~ME; deleted = deleted & ~ME; empty_nodes = empty_nodes | ME }
    :: d_step { empty_nodes == ME && is_over && (!deleted || IS_PROVEN) -> printf("%d takes reports\n", _pid);
                empty_nodes = 0; field = field | (field && !deleted -> ME : 0); deleted = deleted | (deleted -> ME : 0) }
    od
}

active proctype client() {
    d_step { is_over = true; is_acknowledged = COUNT(confirmed) + LIARS >= 3; confirmed = 0 }
    d_step { is_acknowledged -> lasts = COUNT(field) >= 2; assert(lasts) }
}
