"""All included lies by name, and the fixed lists from which seeds draw."""

import inspect
from typing import Final, NamedTuple

from quorumcache.testing.behaviours import BEHAVIOURS
from sim.protocol.adversary.epoch_lies import EPOCH_LIES
from sim.protocol.adversary.exact import EXACT_LIES
from sim.protocol.adversary.field_lies import KEY_LIES
from sim.protocol.adversary.liar import Lie
from sim.protocol.adversary.lies import PLAIN_LIES, REAL_LIES
from sim.protocol.adversary.proofs import PROOF_LIES


class LieGroup(NamedTuple):
    """Lies with one subject. `note` says which runs and nodes can tell them."""

    title: str
    note: str
    lies: dict[str, Lie]


_ONLY_SIMULATED: Final = "Real nodes cannot tell these, and neither can the nodes of a program or a lab."
LIE_GROUPS: Final = (
    LieGroup("Lies of real nodes", "Real nodes can tell these, and so can the nodes of each simulated run.", REAL_LIES),
    LieGroup("Further lies about plain keys", _ONLY_SIMULATED, PLAIN_LIES),
    LieGroup("Lies about keys with fields", f"{_ONLY_SIMULATED} They need the feature `types`.", KEY_LIES),
    LieGroup(
        "Lies about compare-and-set", f"{_ONLY_SIMULATED} They need the feature `exact`.", EXACT_LIES | PROOF_LIES
    ),
    LieGroup("Lies about epochs", f"{_ONLY_SIMULATED} Most need the feature `epochs`.", EPOCH_LIES),
)
ALL_LIES: Final = {name: lie for group in LIE_GROUPS for name, lie in group.lies.items()}

# Seeds choose from these lists by position. So a change of a list changes their runs, and a further lie does not.
DRAWN_LIES: Final = (
    *("silent", "late", "selective", "replay", "clock", "reject", "nonsense", "any_old", "split", "absent", "forged"),
    *("withhold", "grant_all", "refuse", "bad_grant", "false_ok", "false_evicted", "bad_commit", "twins", "gossip"),
    *("complete", "no_commits"),
)
DRAWN_KEY_LIES: Final = (
    *("old_keys", "mixed_keys", "omit_fields", "wrong_buckets", "no_base", "generation_refused"),
    "holds_and_takes_nothing",
)
DRAWN_EXACT_LIES: Final = (
    *("votes_for_all", "busy_for_ever", "something_else", "ballot_too_low", "false_lock", "hides_locks"),
    "votes_for_none",
)
DRAWN_PROOF_LIES: Final = ("odd_trees",)
DRAWN_EPOCH_LIES: Final = (
    *("unsealed_step", "made_up_epoch", "old_steps", "false_history", "false_seals", "says_sealed", "empty_report"),
    *("old_report", "two_epochs", "never_seals"),
)
#: The lies of real nodes that a run without a program has only if its settings name them.
UNDRAWN_LIES: Final = frozenset(REAL_LIES).difference(DRAWN_LIES)
#: For runs with real clients.
DRAWN_REAL_LIES: Final = (
    *("withholds-values", "stale", "forged-value", "silent", "corrupted-certificate", "equivocating-grants"),
    *("forged-stamp", "slow", "wrong-answers", "lying-floor", "garbage-frames", "refuses-everything", "lying-listing"),
    "lying-clock",
)
DRAWN_BEHAVIOURS: Final = tuple(BEHAVIOURS[name] for name in DRAWN_REAL_LIES)


def meaning_of(lie: str) -> str:
    """Return the description of an included lie, in one line."""
    return " ".join((inspect.getdoc(ALL_LIES[lie]) or "").split())
