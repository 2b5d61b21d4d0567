"""Tells from the nodes' statuses which events the stored data survives, and whether data was lost. It does no IO.

A group refills up to f nodes that have lost their entries. So both questions are about more than f nodes of a group.
"""

import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Final, Literal

from quorumcache.core.config import Configuration
from quorumcache.core.config.formats import last_drop_of
from quorumcache.ops.survey import NodeReport, number_of, record_of
from quorumcache.telemetry.node_status import NodeStatus

#: The worst event that the data survives if it hits all nodes at once.
Event = Literal["nothing", "restart", "crash", "power cut"]
EVENTS: Final[tuple[Event, ...]] = ("nothing", "restart", "crash", "power cut")

#: For this long, a loss of data is part of the verdict, unless administrators accept it. Later it is only mentioned.
LOSS_RECENT_US: Final = 24 * 3600 * 1_000_000
LOSS_REMEDY: Final = "If you have a backup, restore it: quorumcache restore FILE --key WRITER_KEY_FILE"
ACCEPT_REMEDY: Final = "To end this report: quorumcache admin accept-loss"
DROPPED_REMEDY: Final = (
    "Restart these nodes one at a time, with quorumcache admin wait --ready in between. Each then rewrites its "
    "database. The nodes of quorumcache up do that by themselves. Old backups have these values too."
)
NAMES_SHOWN_MAX: Final = 8
#: A later time cannot be shown on every system.
_TIME_US_MAX: Final = 1 << 54


@dataclass(frozen=True, slots=True)
class Survival:
    """The worst event that the stored data survives. `weak` names the nodes that keep it from surviving more."""

    event: Event
    weak: tuple[str, ...]
    f: int

    @property
    def summary(self) -> str:
        """Return the events that the data survives and those that it does not, for people."""
        many = f"more than {self.f} node{'' if self.f == 1 else 's'} of a group" if self.f else "a node"
        weak = _listed(self.weak)
        return {
            "power cut": "Stored data survives restarts, crashes and a power cut, also of all nodes at once.",
            "crash": f"Stored data survives restarts and crashes of the nodes, but not a power cut of {many}. "
            f"For that, run {weak} with --storage sqlite --durability power.",
            "restart": f"Stored data survives orderly restarts, but not a crash or a power cut of {many}. "
            f"For that, run {weak} with --storage sqlite --durability power.",
            "nothing": f"Data does not survive a restart, crash or power cut of {many} at once. "
            f"For that, run {weak} with --storage sqlite.",
        }[self.event]


@dataclass(frozen=True, slots=True)
class Loss:
    """The `nodes` lacked their entries at the same time. Keys that were written before `time_us` may be gone."""

    nodes: tuple[str, ...]
    time_us: int
    is_recent: bool

    @property
    def summary(self) -> str:
        """Return what happened, for people."""
        when = time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(self.time_us // 1_000_000))
        together = " at the same time" if self.nodes[1:] else ""
        return (
            f"{_listed(self.nodes)} had no entries{together} after a restart. "
            f"Keys that were written before {when} may be missing."
        )


def survival_of(configuration: Configuration, reports: Sequence[NodeReport]) -> Survival | None:
    """Return what the data of the weakest group survives, or None if that depends on nodes that do not answer."""
    known = {x.node.index: _level_of(x.status) for x in reports if x.status is not None}

    def level_if_others_have(other: int) -> int:
        groups = configuration.groups.values()
        return min(sorted(known.get(node, other) for node in group.members)[configuration.f] for group in groups)

    level = level_if_others_have(0)
    best = len(EVENTS) - 1
    if level != level_if_others_have(best):
        return None
    weak = [configuration.nodes[node].name for node, own in known.items() if own <= level < best]
    return Survival(EVENTS[level], tuple(weak), configuration.f)


def _level_of(status: NodeStatus) -> int:
    if status.get("storage") != "sqlite":
        return EVENTS.index("nothing")
    if status.get("durability") == "power":
        return EVENTS.index("power cut")
    return EVENTS.index("restart" if status.get("storage_knows_boot") is False else "crash")


def loss_of(configuration: Configuration, reports: Sequence[NodeReport], now_us: int) -> Loss | None:
    """Return the latest loss of data that the nodes remember. Up to f nodes cannot invent one, or make it later."""
    began: dict[int, float] = {}
    ended: dict[int, float] = {}
    accepted: set[int] = set()
    for report in reports:
        start = record_of(report.status or {}, "empty_start")
        if 0 < number_of(start, "started_us") < _TIME_US_MAX:
            began[report.node.index] = start["started_us"]
            if 0 < number_of(start, "epoch") < configuration.loss_accepted_epoch:
                accepted.add(report.node.index)
            # The clocks differ, so a recovery may seem to end after a start that really followed it.
            ended[report.node.index] = (number_of(start, "recovered_us") or _TIME_US_MAX) - configuration.max_skew_us
    found: list[tuple[float, list[int]]] = []
    for group in configuration.groups.values():
        members = [node for node in group.members if node in began]
        for moment in {began[node] for node in members}:
            empty = [node for node in members if began[node] == moment or began[node] < moment < ended[node]]
            if len(empty) > configuration.f:
                # At most f of these nodes lack a key that was written after this time.
                found.append((sorted(began[node] for node in empty)[-1 - configuration.f], empty))
    if not found:
        return None
    time_us = int(max(before_us for before_us, _ in found))
    nodes = sorted({node for _, empty in found for node in empty})
    is_open = any(len(set(empty) - accepted) > configuration.f for _, empty in found)
    is_recent = is_open and now_us - time_us < LOSS_RECENT_US
    return Loss(tuple(configuration.nodes[node].name for node in nodes), time_us, is_recent)


def holders_of_dropped(configuration: Configuration, reports: Sequence[NodeReport]) -> tuple[str, ...]:
    """Return the answering nodes whose files may still have values that an epoch has dropped."""
    epoch = last_drop_of(configuration)
    on_disk = ((x.node.name, x.status) for x in reports if x.status and x.status.get("storage") == "sqlite")
    return tuple(name for name, status in on_disk if number_of(status, "storage_erased_epoch") < epoch)


def dropped_text(holders: Collection[str]) -> str:
    """Return for people that the files of `holders` still have dropped values."""
    return f"The files of {_listed(holders)} still have the values of removed or newly encrypted namespaces."


def _listed(names: Collection[str]) -> str:
    more = len(names) - NAMES_SHOWN_MAX
    return ", ".join(list(names)[:NAMES_SHOWN_MAX]) + (f" and {more} more" if more > 0 else "")
