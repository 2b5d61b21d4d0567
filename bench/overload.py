"""Offers a cluster more calls than it can serve, and measures how many succeed.

    python -m bench overload kinds [--only KIND ...] [--storage sqlite] [--factors 3 10] [--quiet-client]
    python -m bench overload curve [--plot FILE.svg] [--rates 500 2000 ...]

`kinds` starts four nodes for each kind of call. It measures the capacity: the successes a second if each client waits
for its call. Then it offers each multiple of the capacity without a pause, and at last a quarter of the capacity.
`curve` offers sets at rising rates to quorumcache in memory, on disk, and to etcd. Both need Linux.

    offered/s   The calls that really began. With *, the generators skipped or delayed more than 5 % of the calls.
                They also skip a call to a gateway if the client's connections are full.
    success/s   The successes in the second half of a load. The ratio divides them by the capacity.
    refused     The share of the offered calls that raised Unavailable. Likewise OutcomeUnknown, and other errors.
    open        The share that had not ended 4 s after the whole run.
    p99 ms      The duration of successes, from the time at which the call was due.
    MiB         The highest resident memory so far of one node, one generator, and the gateway.
    gen. cpu    The generators' share of the processor time of all these processes. It includes the client library.
"""

import argparse
import importlib.util
import math
import sys
import tempfile
import time
from collections.abc import Sequence
from contextlib import AsyncExitStack, ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

from bench.calls import GATEWAY_CALLS, LIBRARY_CALLS, any_key, library_call, probe_call, serve_gateway
from bench.cluster import STORAGES, arguments, processor_s, running_cluster, write_json
from bench.load import CONNECT_S_MAX, Call, Connect, Crowd, Phase, Tally, phases_of, running_crowd, running_worker
from bench.peers import ETCD_ADVICE, Etcd, etcd_client, has_etcd, running_etcd
from quorumcache.core.config import WriterInfo
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.wire.keys import SigningKey

KINDS: Final = (*LIBRARY_CALLS, *GATEWAY_CALLS)
RATES: Final = (125, 250, 500, 1000, 2000, 4000, 8000, 16_000)
LARGE_CLIENTS_MAX: Final = 8
#: After the last peak, the cluster has `RECOVERY_S` to recover. The calls of the next `CALM_S` show whether it has.
RECOVERY_S: Final = 4.0
CALM_S: Final = 2.0
CALM_FACTOR: Final = 0.25
QUIET_PER_S: Final = 3.0
#: etcd's calls get the same time limit as those of quorumcache.
CALL_S_MAX: Final = 5.0
HEADING: Final = (
    f"{'':24}{'offered/s':>10} {'success/s':>10}{'ratio':>6}{'refused':>8}{'unknown':>8}{'other':>8}{'open':>8}"
    f"{'p99 ms':>8}{'MiB':>14}{'gen. cpu':>9}  commonest error"
)

Figures = dict[str, Any]


def _peak_mib(pid: int) -> int:
    status = Path(f"/proc/{pid}/status").read_text(encoding="utf-8")
    if "VmHWM:" not in status:
        raise ChildProcessError(f"process {pid} has ended")
    return int(status.partition("VmHWM:")[2].split()[0]) >> 10


def measure(crowd: Crowd, phases: list[Phase], nodes: list[int], gateways: Sequence[int] = ()) -> list[Figures]:
    """Run the load, and return the figures of each phase. `nodes` and `gateways` are process ids."""
    groups, usages = {"node": nodes, "generator": crowd.pids, "gateway": list(gateways)}, []
    crowd.start(phases)
    for phase in phases:
        before_s = {name: processor_s(pids) for name, pids in groups.items()}
        time.sleep(max(0, phase.end_s - time.monotonic()))
        used_s = {name: processor_s(pids) - before_s[name] for name, pids in groups.items()}
        peaks = {name: max(map(_peak_mib, pids)) for name, pids in groups.items() if pids}
        usages.append({"peak_mib": peaks, "generators_share": used_s["generator"] / (sum(used_s.values()) or 1)})
    (tallies,) = crowd.tallies()
    return [tally.figures(phase) | usage for tally, phase, usage in zip(tallies, phases, usages, strict=True)]


def print_row(title: str, row: Figures, capacity: float = 0) -> None:
    ratio = f"{row['successes_per_s'] / capacity:.2f}" if capacity else "-"
    shares = "".join(f"{row[name]:>8.1%}" for name in ("refused", "unknown", "other", "unfinished"))
    p99 = "-" if row["p99_ms"] is None else f"{row['p99_ms']:,.0f}"
    mark, memory = "*" if row["is_generator_limit"] else " ", "/".join(map(str, row["peak_mib"].values()))
    print(
        f"{title:24}{row['offered_per_s']:>10,.0f}{mark}{row['successes_per_s']:>10,.0f}{ratio:>6}{shares}{p99:>8}"
        f"{memory:>14}{row['generators_share']:>9.0%}  {row['commonest_error']}",
        flush=True,
    )


def report_quiet(name: str, tally: Tally, phase: Phase) -> Figures:
    """Print and return how the calls of a quiet client ended. Unfinished calls count as failures."""
    failures, worst_ms = tally.offered - len(tally.successes_s), 1000 * tally.worst_s
    error = tally.figures(phase)["commonest_error"]
    print(f"  quiet {name}: {failures} of {tally.offered} failed, worst {worst_ms:,.0f} ms  {error}", flush=True)
    return {"calls": tally.offered, "failures": failures, "worst_ms": worst_ms}


def overload(kind: str, options: argparse.Namespace) -> Figures:
    """Overload a fresh cluster with one kind of call. Print and return the figures."""
    with ExitStack() as stack:
        other = SigningKey.generate()
        storage = "sqlite-power" if options.storage == "sqlite" else options.storage
        signed, writer, nodes = stack.enter_context(
            running_cluster(tls=options.tls, storage=storage, writers=[WriterInfo("quiet", other.public, "active")])
        )
        connect: Connect = partial(library_call, kind, signed, writer.seed)
        gateways = []
        if kind in GATEWAY_CALLS:
            gateway = stack.enter_context(running_worker(partial(serve_gateway, kind, signed, writer.seed)))
            connect, gateways = partial(GATEWAY_CALLS[kind], gateway.receive(CONNECT_S_MAX)), [gateway.pid]
        probes: dict[str, Connect] = {
            "set, the crowd's key": partial(library_call, "set", signed, writer.seed),
            "set, another key": partial(library_call, "set", signed, other.seed),
            **{path: partial(probe_call, path, signed) for path in ("/healthz", "/v1/status")},
        }
        quiet = stack.enter_context(running_crowd(1, *probes.values())) if options.quiet_client else None
        clients = min(options.clients, LARGE_CLIENTS_MAX) if kind == "large" else options.clients
        crowd = stack.enter_context(running_crowd(clients, connect))

        (closed,) = measure(crowd, phases_of((2 / 3 * options.seconds, 0)), nodes, gateways)
        capacity = closed["successes_per_s"]
        print_row(f"{kind}, capacity", closed, capacity)
        if not capacity:
            raise ChildProcessError("the capacity is 0, so it has no multiples")
        peaks = [(options.seconds, factor * capacity) for factor in options.factors]
        phases = phases_of(*peaks, (RECOVERY_S, CALM_FACTOR * capacity), (CALM_S, CALM_FACTOR * capacity))
        beside = Phase(phases[0].start_s, phases[len(peaks) - 1].end_s, QUIET_PER_S)
        if quiet:
            quiet.start([beside])
        *rows, _, calm = measure(crowd, phases, nodes, gateways)

        for factor, row in zip(options.factors, rows, strict=True):
            print_row(f"{kind}, {factor:g} times", row, capacity)
        share = f"{calm['succeeded']:.1%} of {calm['offered_per_s'] * CALM_S:,.0f} calls succeed"
        p99 = "" if calm["p99_ms"] is None else f", p99 {calm['p99_ms']:,.0f} ms"
        print(f"  from {RECOVERY_S:g} s after the peak: {share}{p99}  {calm['commonest_error']}", flush=True)
        figures: Figures = {"capacity": closed, "peaks": rows, "after": calm}
        if quiet:
            named = zip(probes, quiet.tallies(), strict=True)
            figures["quiet"] = {name: report_quiet(name, tally, beside) for name, (tally,) in named}
        return figures


async def _etcd_call(etcd: Etcd, stack: AsyncExitStack, _number: int) -> Call:
    import grpc

    _, put = await etcd_client(etcd, stack, CALL_S_MAX)

    async def call() -> None:
        try:
            await put(any_key())
        except grpc.aio.AioRpcError as error:
            is_refused = error.code() == grpc.StatusCode.RESOURCE_EXHAUSTED
            raise (Unavailable if is_refused else OutcomeUnknown)(error.details()) from None

    return call


#: The systems of the curve, with quorumcache's storage.
SYSTEMS: Final = {"in memory": "memory", "on disk": "sqlite-power", "etcd": None}


def curve(system: str, options: argparse.Namespace) -> list[Figures]:
    """Offer sets at each rate to one of `SYSTEMS`, without a pause. Print and return the figures."""
    with ExitStack() as stack:
        if storage := SYSTEMS[system]:
            signed, writer, nodes = stack.enter_context(running_cluster(tls=options.tls, storage=storage))
            connect = partial(library_call, "set", signed, writer.seed)
        else:
            place = stack.enter_context(tempfile.TemporaryDirectory(prefix="quorumcache-bench-"))
            etcd = stack.enter_context(running_etcd(place))
            connect, nodes = partial(_etcd_call, etcd), etcd.pids
        crowd = stack.enter_context(running_crowd(options.clients, connect))
        crowd.capacity(0.5)  # A warm-up.
        rows = measure(crowd, phases_of(*((options.seconds, rate) for rate in sorted(options.rates))), nodes)
        for row in rows:
            print_row(f"{system}, {row['wanted_per_s']:,.0f}/s", row)
        return rows


def plot(curves: dict[str, list[Figures]], clients: int, path: Path) -> None:
    """Draw successes and p99 against the load that was really offered."""
    from matplotlib.figure import Figure
    from matplotlib.ticker import LogLocator

    figure = Figure(figsize=(9, 3.9), layout="constrained")
    left, right = figure.subplots(1, 2, sharex=True)
    panels = ((left, "successes_per_s", "Successes a second"), (right, "p99_ms", "p99 of the successes, in ms"))
    for axes, name, title in panels:
        for (system, rows), colour, marker in zip(curves.items(), ("C0", "C2", "C1"), "os^", strict=False):
            xs = [row["offered_per_s"] for row in rows]
            ys = [math.nan if row[name] is None else row[name] for row in rows]
            limited = [row["is_generator_limit"] for row in rows]
            axes.plot(xs, ys, marker + "-", color=colour, label=f"quorumcache {system}" if SYSTEMS[system] else system)
            axes.plot(xs, ys, marker, color=colour, markerfacecolor="white", markevery=limited)
        axes.set(title=title, xscale="log", xlabel=f"sets a second that {clients} separate clients offer")
        axes.grid(alpha=0.25)
        axes.spines[["top", "right"]].set_visible(False)
    low, high = left.get_xlim()
    left.set(xlim=(low, high), ylim=left.get_ylim())
    ideal = [low * (high / low) ** (step / 50) for step in range(51)]
    left.plot(ideal, ideal, ":", color="grey", label="every call succeeds", zorder=1)
    left.plot([], [], "o", color="grey", markerfacecolor="white", label="the generator was the limit")
    right.set_yscale("log")
    for axis in (left.xaxis, right.yaxis):
        axis.set_major_locator(LogLocator(subs=(1, 2, 5)))
    for axis in (left.xaxis, left.yaxis, right.yaxis):
        axis.set_major_formatter("{x:,.0f}")
        axis.set_minor_formatter("")
    figure.legend(*left.get_legend_handles_labels(), loc="outside lower center", ncols=5, frameon=False, fontsize=8.5)
    figure.savefig(path)


def parse(words: Sequence[str]) -> argparse.Namespace:
    """Return the options. End the program if they are wrong, or if a needed package is missing."""
    parser = arguments(__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.set_defaults(seconds=None)
    parser.add_argument("part", choices=("kinds", "curve"))
    parser.add_argument("--clients", type=int, default=64, help=f"large values get {LARGE_CLIENTS_MAX} at most")
    add = parser.add_argument_group("kinds (6 seconds for each factor by default)").add_argument
    add("--only", nargs="+", choices=KINDS, default=KINDS, metavar="KIND", help=", ".join(KINDS))
    add("--storage", choices=("sqlite", *STORAGES), default="memory", help="sqlite means sqlite-power")
    add("--factors", type=float, nargs="+", default=[3, 10], help="multiples of the capacity")
    add("--quiet-client", action="store_true", help="make a few sets and health checks a second during the peaks")
    add = parser.add_argument_group("curve (4 seconds for each rate by default)").add_argument
    add("--rates", type=float, nargs="+", default=RATES, help="sets a second")
    add("--plot", type=Path, metavar="FILE", help="draw the curves into this .svg, .png or .pdf file")
    options = parser.parse_args(words)
    if options.seconds is None:
        options.seconds = 6.0 if options.part == "kinds" else 4.0
    if not all(0 < each < math.inf for each in (options.seconds, options.clients, *options.factors, *options.rates)):
        parser.error("--seconds, --clients, --factors and --rates must be above 0")
    if options.plot:
        is_picture = options.plot.suffix in (".svg", ".png", ".pdf") and options.plot.parent.is_dir()
        if options.part != "curve" or not is_picture:
            parser.error("--plot belongs to curve, and needs a .svg, .png or .pdf file in an existing directory")
        if not importlib.util.find_spec("matplotlib"):
            parser.error("--plot needs matplotlib: pip install matplotlib")
    if options.part == "curve" and not has_etcd():
        parser.error(f"curve {ETCD_ADVICE}")
    return options


def main() -> int:
    """Run the measurements. Return 1 if any gave no figures."""
    options = parse(sys.argv[1:])
    run, names = (overload, options.only) if options.part == "kinds" else (curve, SYSTEMS)
    figures: Figures = {}
    print(HEADING, flush=True)
    for name in names:
        try:
            figures[name] = run(name, options)
        except ChildProcessError as error:
            print(f"{name}: no figures: {error}", flush=True)
        write_json(options.json, figures)
    if options.plot and figures:
        plot(figures, options.clients, options.plot)
    return int(set(figures) != set(names))


if __name__ == "__main__":
    sys.exit(main())
