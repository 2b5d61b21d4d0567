"""The command `python -m sim explore`: searches every run of a small cluster within bounds, and prints the result."""

import argparse
import time
from typing import Any

from sim.base.progress import shown
from sim.protocol.mutants import applied
from sim.protocol.search.exact_explorer import EXACT_PLANS, ExactExplorer
from sim.protocol.search.explorer import PLANS, Bounds, Explorer, Result
from sim.protocol.search.transaction_explorer import WORLDS, TransactionExplorer
from sim.protocol.settings import BadSetting

_RANGES = {
    "deviations": (0, 20, "late messages, overlapping operations and faults in a run"),
    "writers": (1, 2, "clients that write once"),
    "again": (0, 2, "further operations of the first writer"),
    "reads": (0, 4, "reads, one after the other"),
    "restarts": (0, 3, "restarts of nodes without their stored state"),
    "evictions": (0, 3, "evictions"),
    "releases": (0, 3, "entries that the Byzantine node holds back and commits later"),
    "ticks": (0, 6, "how often time passes to the next deadline"),
    "plans": (1, len(PLANS), "how many plans (fixed ways to answer) of the Byzantine node to try"),
    "states_max": (1, 100_000_000, "end the search after this many states"),
}


def add_parser(commands: Any) -> None:
    """Add the command to the command line."""
    parser = commands.add_parser(
        "explore",
        help="search every run of a small cluster, within bounds",
        description="Search every run of a small cluster within bounds: four nodes, one of them Byzantine, and "
        "one key. Exit status 1 if a property was violated.",
    )
    usual = Bounds()
    for name, (least, most, what) in _RANGES.items():
        default = getattr(usual, name)
        option = "--" + name.replace("_", "-")
        parser.add_argument(
            option, type=int, default=default, metavar="N", help=f"{what}: {least} to {most} (default {default})"
        )
    parser.add_argument(
        "--exact",
        action="store_true",
        help=f"write the key by compare-and-set. The Byzantine node then has {len(EXACT_PLANS)} plans, and "
        "--evictions limits how many clients crash",
    )
    parser.add_argument(
        "--transactions",
        nargs="?",
        const="all",
        choices=("all", *WORLDS),
        metavar="WORLD",
        help="search every run of transactions instead. A world is a small set of keys, operations and faults: one of "
        f"{', '.join(WORLDS)} (default: all). Of the other options, only --mutant applies",
    )
    parser.add_argument("--seconds", type=int, metavar="N", help="end the search after this many seconds")
    parser.add_argument("--mutant", help="put this known bug into the core (see the command mutants)")
    parser.set_defaults(do=run)


def run(options: argparse.Namespace) -> int:
    """Search, print the result, and return the exit status."""
    if options.transactions:
        with applied(options.mutant):
            return _search_transactions(list(WORLDS) if options.transactions == "all" else [options.transactions])
    chosen = {}
    for name, (least, most, _) in _RANGES.items():
        value = getattr(options, name)
        if not least <= value <= most:
            raise BadSetting(f"--{name.replace('_', '-')} is {value}; {least} to {most} are allowed")
        chosen[name] = value
    bounds = Bounds(**chosen)
    if options.seconds is not None and options.seconds < 1:
        raise BadSetting(f"--seconds is {options.seconds}; 1 or more are allowed")
    start_s = time.perf_counter()

    with shown("states", None) as tell, applied(options.mutant):

        def told(states: int, level: int) -> bool:
            tell(states, f"at {level} deviations")
            return options.seconds is not None and time.perf_counter() - start_s >= options.seconds

        result = (ExactExplorer if options.exact else Explorer)(bounds, told=told).run()
    print(_summary(result, time.perf_counter() - start_s))
    if result.violation is not None:
        print(f"\nVIOLATION: {result.violation.text}\n")
        for number, step in enumerate(result.violation.steps, 1):
            print(f"  {number:3}. {step}")
        return 1
    return 0


def _search_transactions(names: list[str]) -> int:
    for name in names:
        explorer = TransactionExplorer(WORLDS[name])
        with shown("states", None) as tell:
            trace = explorer.run(lambda states: tell(states, ""))
        print(f"{name}: {explorer.states:,} states, {'VIOLATION' if trace else 'complete'}", flush=True)
        if trace:
            print("".join(f"\n  {line}" for line in trace))
            return 1
    return 0


def _summary(result: Result, seconds: float) -> str:
    bounds = result.bounds
    if result.exhausted > bounds.deviations:
        extent = f"complete: every run with up to {bounds.deviations} deviations"
    elif result.exhausted:
        extent = f"not complete: every run with up to {result.exhausted - 1} deviations, and some with more"
    else:
        extent = "not complete: only some of the runs without deviations"
    return (
        f"{result.states:,} states, {result.transitions:,} transitions, longest run {result.depth} steps, "
        f"{seconds:.1f} s ({result.states / max(seconds, 1e-9):,.0f} states a second)\n{extent}\n"
        f"bounds: {', '.join(f'{name} {getattr(bounds, name)}' for name in _RANGES)}"
    )
