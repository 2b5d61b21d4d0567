"""The text that `sim run` prints: the cluster, the workload, the faults, the results and the promises."""

import math
import re
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from quorumcache.testing.behaviours import BEHAVIOURS
from quorumcache.testing.differences import differences_from_init
from sim.protocol.checkers.promises import MEANINGS, by_promise, promise_of
from sim.protocol.results import Run
from sim.protocol.scripts import SCRIPTS
from sim.protocol.settings import FEATURE_MEANINGS
from sim.protocol.tracing import LieCount
from sim.study import tables
from sim.study.percentiles import samples_needed

_WIDTH: Final = 100
_FAULTS_SHOWN_MAX: Final = 20
#: The times of a fault already show this part of its detail.
_DURATION: Final = re.compile(r"^for [\d.]+ ms(, )?")
_LINK: Final = re.compile(r"(?:^|(?<=[:,] ))(\d+) to (\d+)(?=,|$)")
_FAULT_WORDS: Final = {
    "split": "network partition",
    "partition": "network partition",
    "one_way": "one-way partition",
    "cut": "network cut",
    "mend": "reconnected",
    "hold": "messages held back",
    "release": "messages released",
    "kill": "crash",
    "wipe": "crash with data loss",
    "ambush": "data loss right after an answer",
    "lag": "replication lag",
    "rolling": "rolling restart with data loss",
    "epoch": "change of configuration",
    "revoke": "revocation of a writer",
    "shift": "clock shift",
    "slow": "slow node",
    "disk": "disk refuses writes",
}
AVAILABILITY: Final = "Availability is the share of calls that ended without an error. A miss is no error."
LATENCIES: Final = "Latencies include the calls that failed."


def run_text(found: Run, lies: LieCount, scenario: str | None = None) -> str:
    """Return the description of a run without a program."""
    origin = f"scenario {scenario}, seed {found.seed}" if scenario else f"seed {found.seed}"
    sections = {
        f"Setup ({origin})": _setup(found),
        "Faults": [*_faults(found), *_liars(found, lies)],
        "Results (in simulated time)": _results(found),
        "Promises": _promises(found),
    }
    return "\n\n".join("\n".join([title, *map(_indented, lines)]) for title, lines in sections.items())


def aligned(rows: Sequence[Sequence[str]]) -> list[str]:
    """Return the lines of a table."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    return ["  ".join(map(str.rjust, row, widths, strict=False)) for row in rows]


def figure(value: float, form: str) -> str:
    """Return `value` in the format string `form`, or a dash for NaN."""
    return "-" if math.isnan(value) else form.format(value)


def _indented(line: str) -> str:
    return textwrap.fill(line, _WIDTH, initial_indent="  ", subsequent_indent="      ", break_on_hyphens=False)


def _some(count: int, noun: str) -> str:
    return f"{count} {noun}{'' if count == 1 else 's'}"


def _setup(found: Run) -> Iterator[str]:
    config, plan = found.config, found.plan
    tolerance = "a majority quorum that trusts all" if config.majority else f"f = {config.f} may fail or lie"
    yield f"cluster: {_some(config.nodes, 'node')} ({tolerance}), {_some(plan.shards, 'shard')}"
    if differences := differences_from_init(found.configuration):
        yield f"unlike a real cluster: {', '.join(differences)}"
    if plan.spares:
        yield f"spare nodes, which may join: {', '.join(f'n{config.nodes + x}' for x in range(plan.spares))}"
    yield f"network: {found.network}; a call times out after {plan.op_time_us / 1e6:g} s"
    keys = _some(plan.key_count, f"shared {plan.key_type} key" if plan.key_type else "shared key")
    length_s = ((found.healed_us or found.end_us) - found.start_us) / 1e6
    calls = _some(len(found.calls), "call")
    yield f"workload: {calls} by {_some(config.clients, 'client')} on {keys}, in {length_s:.1f} s"
    yield from (f"feature {name}: {FEATURE_MEANINGS[name]}" for name in plan.features if name != "repair")
    if plan.script:
        story = (SCRIPTS[plan.script].__doc__ or "").partition("\n")[0]
        yield f"script {plan.script}, a fixed order of events: {story}"
    yield f"the seed chose: {', '.join(_chosen(found))}"


def _chosen(found: Run) -> Iterable[str]:
    config, plan = found.config, found.plan
    is_free = not config.is_experiment
    names_liars = config.named_liars or config.timeline_liars
    choices = {
        "the script and its settings": plan.script and config.script in (None, "any"),
        "the network": is_free and config.links().distances is None,
        "the features": is_free and config.features is None,
        "the number of keys": is_free and plan.steps and config.keys is None,
        "the number of shards": is_free and config.shards is None,
        "faults": plan.faults,
        "the liars": plan.byzantine and not names_liars,
        "their lies": any(plan.lies) and config.lies is None and bool(config.named_liars or not names_liars),
        "how often they lie": is_free and plan.byzantine and config.lie_percent is None and not names_liars,
        "the writers' attacks": any(plan.writer_attacks) and config.writer_attacks is None,
        "the calls": config.workload is None,
        "the jitter of messages": True,
    }
    return (name for name, is_chosen in choices.items() if is_chosen)


def _faults(found: Run) -> Iterator[str]:
    rows = tables.fault_rows(found)
    for start_us, end_us, kind, target, detail in rows[:_FAULTS_SHOWN_MAX]:
        when = f"{start_us / 1e6:.2f} s" + (f" to {end_us / 1e6:.2f} s" if end_us > start_us else "")
        whom = " and ".join(f"[{side}]" for side in target.split(" | ")) if kind == "split" else target
        parts = _FAULT_WORDS.get(kind, kind.replace("_", " ")), whom, _with_names(found, _DURATION.sub("", detail))
        yield f"{when}: {', '.join(filter(None, parts))}"
    if len(rows) > _FAULTS_SHOWN_MAX:
        yield f"... and {len(rows) - _FAULTS_SHOWN_MAX} more. In Python, `sim.run(...).faults` has them all"
    if not rows:
        yield "no crash or partition"


def _with_names(found: Run, detail: str) -> str:
    """Return a fault's `detail` with names in place of the addresses of links, as in "client 0 to n1"."""

    def name_of(address: str) -> str:
        return str(found.graph.nodes.get(int(address), {}).get("name", address))

    return _LINK.sub(lambda link: f"{name_of(link[1])} to {name_of(link[2])}", detail)


def _liars(found: Run, count: LieCount) -> Iterator[str]:
    plan = found.plan
    idle = "only as the script says" if plan.script else "none chosen"
    for node, lies, percent in zip(plan.byzantine, plan.lies, plan.lie_percent, strict=True):
        meaning = f" (it {BEHAVIOURS[lies[0]].lie})" if len(lies) == 1 and lies[0] in BEHAVIOURS else ""
        place = found.graph.nodes[node]["place"]
        where = "" if place in (f"n{node}", "rack") else f" at {place}"
        often = f", in {percent} % of its answers" if lies and percent < 100 else ""
        yield f"lies of n{node}{where}{often}: {', '.join(lies) or idle}{meaning}"
    if plan.byzantine:
        unseen = ', not counting the lie "twins"' if any("twins" in lies for lies in plan.lies) else ""
        yield f"{count.lies} of {count.answers} answers by liars were lies (false, late or withheld){unseen}"
    else:
        yield "no node lies"
    for schemes in plan.writer_attacks:
        yield f"attacks of a writer with a valid key: {', '.join(schemes) or idle}"


def _results(found: Run) -> Iterator[str]:
    summary = tables.summary(found)
    rows = [["", "count", "availability", "median", "p99"]]
    used = summary["key_types"].split(",")
    for key_type in ("", *used) if len(used) > 1 else ("",):
        for kind in ("read", "write"):
            name = f"{key_type}_{kind}".lstrip("_")
            latencies = [figure(summary[f"{name}_p{percent}_ms"], "{:.2f} ms") for percent in (50, 99)]
            share = figure(summary[f"{name}_available"], "{:.3f}")
            rows.append([f"{key_type} {kind}s".lstrip(), str(summary[f"{name}_ops"]), share, *latencies])
    yield from aligned(rows)
    if tables.is_cut_short(found):
        yield "There is no availability, because a violation stopped the calls."
    else:
        yield AVAILABILITY
        if served_ms := [call.latency_ms or 0 for call in found.calls if call.outcome in ("ok", "miss")]:
            yield f"A call that waits and then succeeds counts as available. The longest took {max(served_ms):.2f} ms."
    if any(row[2] != "1.000" for row in rows[1:]):
        yield LATENCIES
    if any(row[-1] == "-" for row in rows):
        yield f"A median needs {samples_needed(0.5)} calls, and a p99 needs {samples_needed(0.99)}."


def _promises(found: Run) -> Iterator[str]:
    excuses = by_promise(found.excuses)
    if found.violations:
        violated = dict.fromkeys(promise_of(violation.checker) for violation in found.violations)
        yield from (f"VIOLATED: {_explained(name)}" for name in violated)
        if others := [name for name in excuses if name not in violated]:
            yield f"no verdict, because the checks stopped there: {', '.join(others)}"
        return
    held = [name for name, excuse in excuses.items() if not excuse]
    yield from (f"held: {_explained(name)}" for name in MEANINGS if name in held)
    if inner := [name for name in held if name not in MEANINGS]:
        yield f"held: {_some(len(inner), 'further check')} of the protocol's rules"
    yield from (f"not fully checked: {name} ({excuse})" for name, excuse in excuses.items() if excuse)
    if found.undecided:
        yield f"not fully checked: {found.undecided} histories were too long to check for linearizability"


def _explained(promise: str) -> str:
    return f"{promise} ({MEANINGS[promise]})" if promise in MEANINGS else promise
