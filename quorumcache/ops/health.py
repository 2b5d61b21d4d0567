"""Judges how many more failures a cluster survives. It does no IO, and its result is plain data.

A group tolerates f failed nodes, whatever is wrong with them. So all kinds of problems are counted together.
"""

import base64
import contextlib
import statistics
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Final, Literal, NamedTuple

from quorumcache.core.config import Configuration
from quorumcache.core.model import Malformed
from quorumcache.core.testimony import Board, Case, Testimony, cases_in, has_correct_node, open_testimony
from quorumcache.driver.runtime.reporter import figure_name
from quorumcache.ops.durability import Loss, Survival, holders_of_dropped, loss_of, survival_of
from quorumcache.ops.survey import NodeReport, number_of, record_of, table_of
from quorumcache.telemetry.node_status import NodeStatus, RecordField, StatusField
from quorumcache.version import BRIDGE_VERSION, PROTOCOL_MIN
from quorumcache.wire.keys import verify

#: In mode primary, a node lags if forwarded writes have waited at least this long for it.
FORWARD_LAG_S_MIN: Final = 1.0
#: Nodes regularly check their peers with reads (node/peer_checks.py). A node is *mute* if it reports its status, but
#: has not answered this many checks in a row.
MUTE_CHECKS_MIN: Final = 2
#: A node is slow if each of its answers to these checks takes this long.
SLOW_ANSWER_S_MIN: Final = 0.25
#: A node is overloaded if requests wait for this long. Clients limit their load a little above it.
OVERLOADED_DELAY_S_MIN: Final = 0.15
#: A node is crowded if the CRDTs that it never evicts use this part of their share.
MERGED_FILL_MIN: Final = 0.75
#: A node is also mute if it has not answered this many pings. Its peers send one a second. A peer's report is ignored
#: until the peer has run for this many seconds, because it needs time to connect.
MUTE_PINGS_MIN: Final = 10

Kind = Literal[
    "convicted",
    "lies",
    "accused",
    "down",
    "outdated",
    "left",
    "sealed",
    "configuration",
    "stalled",
    "slow_disk",
    "mute",
    "disk",
    "clock",
    "floor",
    "loss",
    "recovering",
    "lagging",
    "behind",
    "crowded",
    "stranded",
    "incomplete",
    "distrusted",
    "files",
    "overloaded",
    "slow",
    "reported",
]

OVERLOAD_REMEDY: Final = (
    "Call less often, let many callers share one client or gateway, or give nodes and clients more processors."
)
_REPLACE: Final = "quorumcache admin replace-node {name} NEW_PUBLIC_KEY --address HOST:PORT"
#: The operator's next step for each kind of problem, the gravest kind first. A command has to be at the end of its
#: text, because the dashboard offers everything from "quorumcache" on for copying.
REMEDIES: Final[dict[Kind, str]] = {
    "convicted": f"Replace it: {_REPLACE}",
    "lies": f"Replace it: {_REPLACE}",
    "accused": f"Replace it: {_REPLACE}",
    "down": "Start it. If its machine is gone: quorumcache admin replace-node {name} NEW_PUBLIC_KEY",
    "outdated": f"Install version {BRIDGE_VERSION} on all nodes and clients first: see docs/operate/upgrade.md.",
    "left": "Update your cluster file: quorumcache admin fetch",
    "sealed": "Start the nodes that are not running, so that the change can end.",
    "configuration": (
        "Copy the cluster file from the machine on which it was changed. "
        "Put it on the node or on your own machine, whichever has the lower epoch."
    ),
    "stalled": "Check its disk or volume, and the kernel's log. The node goes on by itself when the disk answers.",
    "slow_disk": "Check its disk or volume, its limit of IOPS, and other programs that use it. Stop no other node.",
    "mute": f"Check the firewall between the nodes, then restart the node. If that fails, replace it: {_REPLACE}",
    "disk": "Make room on its disk. Its log says more.",
    "clock": (
        "Correct its clock, and check NTP on its machine. If the clock was ahead, do not restart the node: "
        f"it returns by itself as soon as that is safe. Or replace the node: {_REPLACE}"
    ),
    "floor": f"Wait until it accepts writes again, or replace it: {_REPLACE}",
    "loss": (
        "More than f nodes lost their memory. Start all nodes that you can. To go on with the values that are left: "
        "quorumcache admin accept-loss"
    ),
    "recovering": "It takes its entries from the other nodes. Wait for that: quorumcache admin wait --ready",
    "lagging": f"Check its network and its log. If this lasts for minutes, replace it: {_REPLACE}",
    "behind": "If another node stops now, keys in use may be lost. Wait: quorumcache admin wait --ready",
    "crowded": (
        "Nodes never evict such keys. Delete some, give them a time to live, or raise --memory-mib or --stored-mib. "
        "Or let nodes evict those of a namespace: quorumcache admin set-quota NAMESPACE BYTES"
    ),
    "stranded": (
        "Start all nodes. If this lasts for minutes, delete the keys that quorumcache status --deep names. "
        "Or keep their values: quorumcache admin accept-loss"
    ),
    "incomplete": "When all other nodes are up, stop it and start it without its data directory.",
    "distrusted": (
        "Its log says why. Check its disk. When it has recovered and no data was lost, delete the files "
        "entries.sqlite.* in its data directory."
    ),
    "files": "Raise its limit of open files with ulimit -n or LimitNOFILE, and restart it.",
    "overloaded": OVERLOAD_REMEDY,
    "slow": "Check the load and the network of its machine.",
    "reported": "Either the node or these witnesses lie. Check it yourself: quorumcache status --deep",
}
#: The words that show a kind of problem as a node's state. A kind that is not listed is shown by its name.
_STATES: Final[dict[Kind, str]] = {
    "outdated": "too old",
    "left": "has left the cluster",
    "sealed": "ended its epoch, waits for others",
    "configuration": "another configuration",
    "stalled": "its disk hangs",
    "slow_disk": "its disk is slow",
    "mute": "answers no reads",
    "disk": "takes no writes: its disk is full or fails",
    "clock": "wrong clock",
    "floor": "its clock was ahead",
    "loss": "lost exact keys",
    "behind": "catches up",
    "crowded": "fills up with CRDTs",
    "stranded": "cannot fetch some keys",
    "distrusted": "set its database aside",
    "files": "too many open files",
    "incomplete": "lacks older entries",
}


@dataclass(frozen=True, slots=True)
class Problem:
    """One thing that is wrong with the node of the name `node`. `detail` describes it for people."""

    node: str
    kind: Kind
    detail: str

    @property
    def state(self) -> str:
        """Return the kind in a few words."""
        return _STATES.get(self.kind, self.kind)

    @property
    def remedy(self) -> str:
        """Return the operator's next step."""
        return REMEDIES[self.kind].format(name=self.node)


class Lookups(NamedTuple):
    """How many of the keys that programs asked for had a value, and how many had none."""

    hits: int
    misses: int

    @property
    def percent(self) -> float | None:
        """Return the hit ratio, or None if nobody asked for a key."""
        return 100 * self.hits / sum(self) if sum(self) else None


@dataclass(frozen=True, slots=True)
class Health:
    """The verdict on a cluster."""

    #: The gravest problem is first.
    problems: tuple[Problem, ...]
    #: The names of a group's nodes -> how many more of them may fail. Negative if more than f have failed.
    groups: dict[tuple[str, ...], int]
    #: Problems that do not count against f: slow or incomplete nodes, and reports of lies that may all be false.
    notes: tuple[Problem, ...] = ()
    #: The verified testimonies, the accusations that follow from them, and the median of the nodes' clocks.
    testimonies: tuple[Testimony, ...] = ()
    cases: tuple[Case, ...] = ()
    now_us: int = 0
    #: None if too few nodes answer to tell.
    survival: Survival | None = None
    loss: Loss | None = None
    #: The nodes whose files still have dropped values.
    holders_of_dropped: tuple[str, ...] = ()
    #: Why a client could not connect with the same cluster file, or an empty string.
    client_problem: str = ""

    @property
    def failures_left(self) -> int:
        """Return how many more failures the weakest group survives."""
        return min(self.groups.values())

    @property
    def works(self) -> bool:
        """Return whether at most f nodes of each group have failed, and nothing else stops a client."""
        return self.failures_left >= 0 and not self.client_problem

    @property
    def has_lost_data(self) -> bool:
        """Return whether data was lost lately."""
        return self.loss is not None and self.loss.is_recent

    @property
    def verdict(self) -> str:
        """Return whether the cluster works and how many more failures it survives, for people."""
        if self.client_problem:
            return f"It does not work for a client with this cluster file: {self.client_problem}"
        left = self.failures_left
        if self.has_lost_data:
            works = "It works, but it has lost data."
        elif self.holders_of_dropped:
            works = "It works, but dropped values are still on disk."
        else:
            works = "It works."
        behind = [note.node for note in self.notes if note.kind == "behind"]
        if 0 < left <= len(behind):
            return f"{works} Stop no node yet: {', '.join(behind)} may lack keys in use."
        if left > 0:
            return f"{works} It survives {left} more failure{'s' if left > 1 else ''}."
        if left == 0:
            return f"{works} One more failure stops it."
        failed = [name for name in min(self.groups, key=self.groups.__getitem__) if self.gravest(name)]
        return (
            f"It does not work reliably: {', '.join(failed)} count as failed, but at most "
            f"{len(failed) + left} of their group's nodes may fail."
        )

    @property
    def failed_operations_count(self) -> int:
        """Return how many operations of the last minute failed, as clients report it. A writer may lie about that."""
        return self._reported("unavailable") + self._reported("unknown")

    @property
    def refused_calls_count(self) -> int:
        """Return how many calls of the last minute clients refused because of overload, by their own reports."""
        return self._reported("overloaded")

    @property
    def lookups(self) -> Lookups:
        """Return the hits and misses of the last minute that Python clients, agents and HTTP servers report."""
        return Lookups(self._reported("client_hits"), self._reported("client_misses"))

    @property
    def redis_lookups(self) -> Lookups:
        """Return the hits and misses of the last minute that Redis gateways report."""
        return Lookups(self._reported("hits"), self._reported("misses"))

    def lookups_by_namespace(self, configuration: Configuration) -> dict[str, Lookups]:
        """Return the parts of `lookups`, the largest first. Each client reports only its busiest namespaces."""
        figures = Counter[str]()
        for testimony in self.testimonies:
            figures.update(testimony.namespaces if testimony.is_fresh(self.now_us) else {})
        names = [info.name for info in configuration.namespaces]
        parts = {name: Lookups(*(figures[figure_name(event, name)] for event in Lookups._fields)) for name in names}
        return {name: part for name, part in sorted(parts.items(), key=lambda item: -sum(item[1])) if sum(part)}

    def _reported(self, event: str) -> int:
        return sum(x.counts.get(event, 0) for x in self.testimonies if x.is_fresh(self.now_us))

    def gravest(self, node: str) -> Problem | None:
        """Return the gravest problem of the node with this name, or None if it has none."""
        return next((problem for problem in self.problems if problem.node == node), None)


def judge(
    configuration: Configuration,
    reports: Sequence[NodeReport],
    known: Iterable[Problem] = (),
    *,
    testimonies: Collection[bytes] = (),
    trusted_writers: Collection[str] = (),
) -> Health:
    """Return the verdict on the nodes' `reports`. `known` adds problems from other sources, such as convictions.

    The signed `testimonies` count in addition to the testimonies in the reports. A single testimony is enough to accuse
    a node if its witness is named in `trusted_writers`.
    """
    clocks = [int(number_of(x.status, "clock_us")) for x in reports if x.status is not None]
    now_us = statistics.median_low(clocks or [0])
    verified = _verified(configuration, reports, testimonies, now_us)
    cases = tuple(cases_in(configuration, verified, now_us, trusted_writers))
    loss = loss_of(configuration, reports, now_us)
    known = list(known)

    problems = [problem for report in reports for problem in _own_problems(configuration, report)]
    # A node that is down or between two epochs fails its peers' checks too.
    explained = {problem.node for problem in problems}
    problems += [problem for problem in _mute_nodes(configuration, reports) if problem.node not in explained]
    problems += _lagging_nodes(configuration, reports)
    problems += [Problem(case.node, "accused", case.summary) for case in cases if case.is_accused]
    problems += list(_wrong_clocks(configuration, reports)) or _hidden_clocks(configuration, reports)
    problems += _losses(configuration, reports)
    problems += [problem for problem in known if problem.kind != "slow"]

    notes = list(_incomplete_nodes(reports, loss))
    notes += [note for report in reports for note in _own_notes(report)]
    notes += _slow_nodes(configuration, reports, known)
    notes += [Problem(case.node, "reported", case.summary) for case in cases if not case.is_accused]

    return Health(
        problems=_gravest_first(problems),
        groups=_failures_left(configuration, problems),
        notes=_without_effects_of_disks(notes, problems),
        testimonies=verified,
        cases=cases,
        now_us=now_us,
        survival=survival_of(configuration, reports),
        loss=loss,
        holders_of_dropped=holders_of_dropped(configuration, reports),
    )


def _mute_nodes(configuration: Configuration, reports: Sequence[NodeReport]) -> Iterator[Problem]:
    reports = [report for report in reports if not _is_outdated(report)]  # Newer nodes refuse their sessions.
    mute = _by_peers(configuration, reports, "peer_checks", "unanswered", MUTE_CHECKS_MIN)
    # A node that refuses its peers' connections gets no checks. Only the unanswered pings reveal it.
    settled = [report for report in reports if number_of(report.status or {}, "uptime_s") >= MUTE_PINGS_MIN]
    mute |= _by_peers(configuration, settled, "peers", "unanswered", MUTE_PINGS_MIN)
    for name, claims in mute.items():
        yield Problem(name, "mute", f"it reports its status, but answers no reads from {len(claims)} nodes")


def _lagging_nodes(configuration: Configuration, reports: Sequence[NodeReport]) -> Iterator[Problem]:
    for name, claims in _by_peers(configuration, reports, "forward_lag", "oldest_s", FORWARD_LAG_S_MIN).items():
        yield Problem(name, "lagging", f"it does not confirm the writes that {len(claims)} nodes forward to it")


def _incomplete_nodes(reports: Sequence[NodeReport], loss: Loss | None) -> Iterator[Problem]:
    """Yield the nodes whose recovery gave up, unless `loss` names them already."""
    for report in reports:
        name = report.node.name
        has_given_up = record_of(report.status or {}, "empty_start").get("gave_up") is True
        if has_given_up and not (loss and name in loss.nodes):
            yield Problem(name, "incomplete", "it lacks older entries, because too few nodes answered in its recovery")


def _slow_nodes(configuration: Configuration, reports: Sequence[NodeReport], known: list[Problem]) -> Iterator[Problem]:
    """Yield the nodes that their peers find slow, and then the other slow ones in `known`."""
    slow = _by_peers(configuration, reports, "peer_checks", "answer_s", SLOW_ANSWER_S_MIN)
    for name, times_s in slow.items():
        yield Problem(name, "slow", f"it needs {1000 * min(times_s):.0f} ms to answer a read")
    yield from (problem for problem in known if problem.kind == "slow" and problem.node not in slow)


def _without_effects_of_disks(notes: list[Problem], problems: list[Problem]) -> tuple[Problem, ...]:
    """Leave out the slowness of nodes whose disk hangs or is slow. The remedies for load and network would mislead."""
    stalled = {problem.node for problem in problems if problem.kind in ("stalled", "slow_disk")}
    return tuple(note for note in notes if note.node not in stalled or note.kind not in ("overloaded", "slow"))


def _gravest_first(problems: list[Problem]) -> tuple[Problem, ...]:
    """Return the problems in the order of `REMEDIES`, with only the first of each kind for a node."""
    first: dict[tuple[str, Kind], Problem] = {}
    for problem in sorted(problems, key=lambda problem: list(REMEDIES).index(problem.kind)):
        first.setdefault((problem.node, problem.kind), problem)
    return tuple(first.values())


def _failures_left(configuration: Configuration, problems: list[Problem]) -> dict[tuple[str, ...], int]:
    """Return `Health.groups`."""
    failed = {problem.node for problem in problems}
    groups = (tuple(configuration.nodes[i].name for i in group.members) for group in configuration.groups.values())
    return {names: configuration.f - len(failed.intersection(names)) for names in groups}


def _verified(
    configuration: Configuration, reports: Sequence[NodeReport], more: Collection[bytes], now_us: int
) -> tuple[Testimony, ...]:
    """Return the latest valid testimony of each process. Leave out invalid ones: a node may send anything."""
    offered = set(more)
    for report in reports:
        if isinstance(own := (report.status or {}).get("testimony"), str):
            with contextlib.suppress(ValueError):
                offered.add(base64.b64decode(own))
    board = Board(len(offered))
    for signed in sorted(offered):
        with contextlib.suppress(Malformed):
            board.add(open_testimony(configuration, signed, verify), signed)
    return tuple(board.current(now_us).values())


def _is_outdated(report: NodeReport) -> bool:
    return 0 < number_of(report.status or {}, "protocol") < PROTOCOL_MIN


def _own_problems(configuration: Configuration, report: NodeReport) -> Iterator[Problem]:
    name = report.node.name
    status = report.status
    if status is None:
        yield Problem(name, "down", report.problem)
        return
    if _is_outdated(report):
        yield Problem(name, "outdated", "its version is too old to work with this one")
    if status.get("has_left") is True:
        yield Problem(name, "left", "it is not a member of the next epoch")
    elif status.get("sealed_for"):
        yield Problem(name, "sealed", "it answers no client until enough other nodes have ended the epoch")
    elif status.get("configuration") != configuration.digest.hex():
        epoch = number_of(status, "epoch")
        yield Problem(name, "configuration", f"it works under another configuration, of epoch {epoch:g}")
    if status.get("storage_takes_writes") is False:
        yield Problem(name, "disk", "its storage takes no writes")
    if (stalled_s := number_of(status, "storage_stalled_s")) > 0:
        yield Problem(name, "stalled", f"its disk has not answered for {stalled_s:.0f} s")
    elif (slow_s := number_of(status, "storage_slow_s")) > 0:
        yield Problem(name, "slow_disk", f"its disk is slow: a sync takes {slow_s:.1f} s")
    if (ahead_s := number_of(status, "clock_ahead_s")) > 0:
        yield Problem(name, "clock", f"its time stands still, because its machine's clock went back by {ahead_s:.0f} s")
    if (ahead_s := number_of(status, "floor_ahead_s")) > 0:
        yield Problem(name, "floor", f"it refuses writes for {ahead_s:.0f} s more, because its clock was ahead")
    if count := number_of(status, "shards_recovering"):
        after = ", after it set its database aside" if status.get("storage_set_aside") else ""
        yield Problem(name, "recovering", f"it recovers {count:g} shards{after}")
    elif count := number_of(status, "shards_silent"):
        yield Problem(name, "recovering", f"it does not vote yet in {count:g} shards")


def stranded_at(report: NodeReport) -> Iterator[Problem]:
    """Yield a node's stranded keys. They do not fail the node, because one writer could otherwise fail all nodes."""
    if count := number_of(report.status or {}, "keys_stranded"):
        yield Problem(
            report.node.name, "stranded", f"it cannot fetch {count:g} of its keys, so these may be unavailable"
        )


def behind_at(report: NodeReport) -> Iterator[Problem]:
    """Yield that a full node may lack keys in use. It serves all the same, so it does not count as failed."""
    status = report.status or {}
    if status.get("behind") and not number_of(status, "shards_recovering"):
        doing = catching_up(status) or "learns which keys are in use"
        yield Problem(report.node.name, "behind", f"it is full, and {doing}")


def catching_up(status: NodeStatus) -> str:
    """Return how far a node has caught up, or "" if it is not behind. The count of shards falls only near the end."""
    count = number_of(status, "shards_behind")
    repaired = number_of(status, "repaired")
    return f"catches up on {count:g} shards ({repaired:,.0f} entries repaired)" if count else ""


def _own_notes(report: NodeReport) -> Iterator[Problem]:
    name = report.node.name
    status = report.status or {}
    yield from stranded_at(report)
    yield from behind_at(report)
    if (fill := number_of(status, "merged_fill")) >= MERGED_FILL_MIN:
        used = f"{fill:.0%}" if fill < 1 else "all"
        yield Problem(name, "crowded", f"counters, sets, maps and siblings use {used} of their room beside exact keys")
    if status.get("storage_distrusted") is True:
        yield Problem(name, "distrusted", "it set aside a database that was damaged or lacked writes, and began empty")
    if status.get("open_files_short") is True:
        yield Problem(name, "files", "it is near its limit of open files, and refuses further clients")
    if (delay_s := number_of(status, "delay_s")) >= OVERLOADED_DELAY_S_MIN:
        yield Problem(name, "overloaded", f"it is overloaded: requests wait for {1000 * delay_s:.0f} ms")


def _wrong_clocks(configuration: Configuration, reports: Sequence[NodeReport]) -> Iterator[Problem]:
    """Yield the nodes outside the largest set of clocks that differ by `max_skew` at most.

    This machine's clock may be the wrong one, so it only decides between sets of equal size.
    """
    answering = [report for report in reports if report.status is not None]
    if not answering:
        return
    # Two clocks fit together if their spans overlap. A measured offset may be wrong by half of the round trip.
    spans = []
    for report in answering:
        margin_us = (configuration.max_skew_us + report.round_trip_us) // 2
        spans.append(range(report.clock_offset_us - margin_us, report.clock_offset_us + margin_us + 1))
    best_us = max((0, *(x.start for x in spans)), key=lambda at: (sum(at in span for span in spans), -abs(at)))
    right = sorted(report.clock_offset_us for report, span in zip(answering, spans, strict=True) if best_us in span)
    for report, span in zip(answering, spans, strict=True):
        if best_us not in span:
            off_s = (report.clock_offset_us - right[len(right) // 2]) / 1e6
            yield Problem(
                report.node.name,
                "clock",
                f"its clock is {abs(off_s):.1f} s {'ahead of' if off_s > 0 else 'behind'} the others; clocks may "
                f"differ by {configuration.max_skew_us / 1e6:g} s",
            )


def _hidden_clocks(configuration: Configuration, reports: Sequence[NodeReport]) -> list[Problem]:
    """Return the nodes that tell their peers a wrong time, although the clocks in all statuses agree."""
    # The limit is above `max_skew`, because a peer's measurement may be wrong by half of `max_skew`.
    off = _by_peers(configuration, reports, "peers", "clock_offset_s", 2 * configuration.max_skew_us / 1e6)
    return [Problem(name, "clock", f"the clock in its replies is off by {min(x):.1f} s") for name, x in off.items()]


def _losses(configuration: Configuration, reports: Sequence[NodeReport]) -> Iterator[Problem]:
    """Yield the nodes that report lost exact keys, if more than f in one group do so. Up to f could all be lying."""
    counts = {x.node.index: count for x in reports if (count := number_of(x.status or {}, "keys_blocked"))}
    for group in configuration.groups.values():
        if len(blocked := counts.keys() & group.members) > configuration.f:
            for index in sorted(blocked):
                detail = f"it cannot recover {counts[index]:g} exact keys, so nobody can write them"
                yield Problem(configuration.nodes[index].name, "loss", detail)


def _by_peers(
    configuration: Configuration, reports: Sequence[NodeReport], table: StatusField, figure: RecordField, least: float
) -> dict[str, list[float]]:
    """Return the running nodes for which peers report a `figure` of `least` or more in `table`, with those figures.

    A node is left out if these peers could all be lying.
    """
    claims: dict[str, dict[int, float]] = {x.node.name: {} for x in reports if x.status is not None}
    for report in reports:
        peers = table_of(report.status or {}, table)
        for name in claims.keys() & peers.keys():
            if (value := abs(number_of(record_of(peers, name), figure))) >= least:
                claims[name][report.node.index] = value
    return {name: list(by.values()) for name, by in claims.items() if by and has_correct_node(configuration, by)}


def unconfirmed_writes(report: NodeReport) -> dict[str, float]:
    """Return how many writes of mode primary the reporting node holds for each late peer, by the peer's name."""
    lags = table_of(report.status or {}, "forward_lag")
    late = [name for name in lags if number_of(record_of(lags, name), "oldest_s") >= FORWARD_LAG_S_MIN]
    return {name: number_of(record_of(lags, name), "entries") for name in late}
