"""Replaces a dead or convicted node by a spare, as a signed plan allows (docs/operate/nodes.md).

`decide` has the rules and does no IO. `Supervisor` asks the cluster, and carries the decision out.
"""

import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from quorumcache.core.config import Configuration
from quorumcache.core.config.spares import SparePlan
from quorumcache.errors import ConfigurationError, Unavailable
from quorumcache.files.evidence import Conviction
from quorumcache.files.spares import SignedPlan, choose, chosen_in, read_plan
from quorumcache.net.epoch_change import move
from quorumcache.ops.examination import examine
from quorumcache.ops.health import Health
from quorumcache.wire.keys import SigningKey

ASK_S_MAX: Final = 5.0
CHANGE_S_MAX: Final = 30.0
#: A node with such a problem is in the middle of a change or a recovery.
_UNSETTLED: Final = ("sealed", "configuration", "left", "recovering")


@dataclass(frozen=True, slots=True)
class Decision:
    """The supervisor's next step, with its reason in `text`."""

    text: str
    #: The name of the node to replace, or empty.
    replace: str = ""
    #: True if the supervisor cannot do its job at present, so that a person should look.
    is_blocked: bool = False


def decide(
    plan: SparePlan, configuration: Configuration, health: Health, down_s: Mapping[str, float], chosen: str = ""
) -> Decision:
    """Return what to do about a cluster. `down_s` says for how long each node that is down has not answered.

    `chosen` is the node whose replacement has begun in this epoch, if any. No other node can be replaced then.
    """
    successors = plan.successors.get(configuration)
    if successors is None:
        text = f"the plan has no spare for epoch {configuration.epoch}. Sign another: quorumcache admin sign-spares"
        return Decision(text, is_blocked=True)
    failed = dict.fromkeys(x.node for x in health.problems if x.kind in ("convicted", "down"))
    used_count = configuration.epoch - plan.first.epoch
    if chosen and chosen not in failed:
        text = (
            f"{chosen} answers again, but its replacement has begun, so no other node can be replaced. "
            "Administrators have to withdraw the plan, and sign another"
        )
        return Decision(text, is_blocked=True)
    if not failed:
        return Decision(f"no node is down or convicted; spares left: {len(plan.spares) - used_count}")
    newest = configuration.node_by_key(plan.spares[used_count - 1].key) if used_count else None
    if chosen:
        failed = {chosen: None}
    elif newest is not None and newest.name in failed:
        failed = {newest.name: None}  # The last replacement is not complete.
    decisions = []
    for name in failed:
        is_convicted = any((x.node, x.kind) == (name, "convicted") for x in health.problems)
        state = f"{name} is {'convicted' if is_convicted else 'down'}"
        spare = f"the spare at {plan.spares[used_count].address}"
        if why := _obstacle(name, configuration, successors.get(name), health):
            decisions.append(Decision(f"{state}, but is not replaced: {why}", is_blocked=True))
        elif is_convicted or down_s[name] >= plan.down_s:
            return Decision(f"{state}: replace it by {spare}", replace=name)
        else:
            decisions.append(Decision(f"{state}: if that lasts for {plan.down_s} s, replace it by {spare}"))
    return Decision("; ".join(x.text for x in decisions), is_blocked=any(x.is_blocked for x in decisions))


def _obstacle(name: str, before: Configuration, after: Configuration | None, health: Health) -> str:
    """Return why the cluster must not move to `after`, which replaces the node `name`, or an empty string."""
    if after is None:
        return "the plan does not allow it"
    for problem in health.problems:
        if problem.node != name and problem.kind in _UNSETTLED:
            return f"{problem.node} has to finish a recovery or a change first"
    if not health.works:
        return "more than f nodes of a group have failed. See quorumcache status"
    sound = {node.key for node in before.nodes if health.gravest(node.name) is None}
    for old, new in set(zip(before.shard_groups, after.shard_groups, strict=True)):
        stay = {before.nodes[i].key for i in old.members} & {after.nodes[i].key for i in new.members}
        if len(stay & sound) < after.q:
            return "a group would be left with too few working nodes that have its entries"
    return ""


class Supervisor:
    """Watches the cluster of the configuration `trusted`, with the plan in `file`.

    Nodes show it the proofs of the namespaces that `key` may read.
    """

    def __init__(self, trusted: Configuration, file: Path, key: SigningKey | None = None) -> None:
        self.configuration = trusted
        self._file = file
        self._key = key
        self._down_since_s: dict[str, float] = {}

    def read_plan(self) -> SignedPlan:
        """Return the plan. Each use reads the file again, so that deleting it stops all replacements."""
        signed = read_plan(self._file)
        if count := signed.missing_count:
            raise ConfigurationError(
                f"{self._file}: {count} more administrator(s) have to sign it: quorumcache admin sign-spares"
            )
        return signed

    async def look(self, convictions: Sequence[Conviction] = ()) -> Decision:
        """Examine the cluster, and return what to do. `convictions` add to the proofs that nodes hold."""
        found = await examine(self.configuration, timeout_s=ASK_S_MAX, key=self._key, convictions=convictions)
        self.configuration, now_s = found.configuration, time.monotonic()
        # If more than f nodes of a group seem to have failed, this machine's network may be the cause. So the time for
        # which each node is down starts again from 0, until the cluster works.
        known = self._down_since_s if found.health.works else {}
        self._down_since_s = {x.node: known.get(x.node, now_s) for x in found.health.problems if x.kind == "down"}
        down_s = {name: now_s - since_s for name, since_s in self._down_since_s.items()}
        plan = self.read_plan().plan
        return decide(plan, self.configuration, found.health, down_s, chosen_in(plan, self._file, self.configuration))

    async def replace(self, name: str) -> None:
        """Replace the node that the last `look` chose. Raises Unavailable or ConfigurationError."""
        before = self.configuration
        signed = self.read_plan()
        if name not in signed.plan.successors.get(before, ()):
            raise ConfigurationError(f"{self._file}: the plan does not allow replacing {name} in epoch {before.epoch}")
        after = choose(signed, self._file, before, name)
        progress = await move(before, after, timeout_s=CHANGE_S_MAX, on_progress=lambda _: None)
        if not progress.begun:
            raise Unavailable(f"{name} is not replaced yet, because too few nodes took part. See quorumcache status")
        self.configuration = after.configuration
