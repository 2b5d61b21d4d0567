"""The command line: `python -m sim.product seeds|run|mutants`. The exit status is 1 if a promise was broken."""

import argparse
import re
from collections import Counter
from functools import partial
from typing import Any, get_type_hints

from sim.base.jobs import add_seed, mapped, seed_of
from sim.base.progress import counted_seeds
from sim.product.hunt import hunt
from sim.product.mutants import PRODUCT_MUTANTS
from sim.product.plan import PLAN_CHOICES, Plan
from sim.product.report import Result
from sim.product.runner import run_seed
from sim.product.whole.aims import ACTIONS, AIMS, HAS_FRAMEWORKS
from sim.product.workloads import WORKLOADS, workload_of
from sim.protocol.campaign import Verdicts


def main(arguments: list[str] | None = None) -> int:
    """Run a command, and return the exit status."""
    options = _parser().parse_args(arguments)
    try:
        return _do(options)
    except KeyboardInterrupt:
        return 130


def _do(options: argparse.Namespace) -> int:
    if options.command == "run":
        show = print if options.trace else None
        result = _run(seed_of(options), options, mutant=options.mutant, show=show)
        _print_violations(result)
        _print_summary([result])
        print(f"digest: {result.digest}")
        return int(bool(result.violations))
    seeds = range(options.start, options.start + options.count)
    if options.command == "mutants":
        caught = list(mapped(partial(_hunt, seeds=seeds), options.names or PRODUCT_MUTANTS, options.jobs))
        return int(not all(caught))
    results: list[Result] = []
    for result in counted_seeds(mapped(partial(_run, options=options), seeds, options.jobs), seeds):
        results.append(result)
        _print_violations(result)
    _print_summary(results)
    if not HAS_FRAMEWORKS:
        print("The backends were left out. To run them, install the extras django and flask.")
    is_general = not (options.aim or options.workload or options.set)
    if is_general and (left := ACTIONS.keys() - set[str]().union(*(result.actions for result in results))):
        print(f"actions that have not succeeded in these seeds: {', '.join(sorted(left))}")
    return int(any(result.violations for result in results))


def _run(seed: int, options: argparse.Namespace, **more: Any) -> Result:
    workload = options.workload or workload_of(seed, options.aim)
    aimed = AIMS[options.aim] if options.aim and (options.workload or workload == "whole") else {}
    return run_seed(seed, workload, **more, **aimed | dict(options.set))


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m sim.product", description="Simulate the whole product.")
    commands = parser.add_subparsers(dest="command", required=True)
    seeds = commands.add_parser("seeds", help="run a range of seeds")
    run = commands.add_parser("run", help="run one seed")
    mutants = commands.add_parser("mutants", help="put known faults in, and run seeds until one finds each")
    add_seed(run, int)
    run.add_argument("--mutant", choices=PRODUCT_MUTANTS, default="", metavar="NAME", help="put this fault in")
    run.add_argument("--trace", action="store_true", help="print each call, reply and fault")
    mutants.add_argument("names", nargs="*", type=_mutant_name, metavar="NAME", help="default: all")
    for command, count in ((seeds, 50), (mutants, 300)):
        command.add_argument("--start", type=int, default=0, help="the first seed (default: 0)")
        command.add_argument("--count", type=_count, default=count, help=f"how many seeds (default: {count})")
        command.add_argument("--jobs", type=_count, default=1, help="how many processes (default: 1)")
    for command in (seeds, run):
        command.add_argument("--workload", choices=WORKLOADS, default="", help="default: the seed chooses")
        aims = f"{', '.join(name for name in AIMS if name not in ACTIONS)}, or an action such as exact.cas"
        command.add_argument(
            "--aim", choices=AIMS, default="", metavar="NAME", help=f"the subject of most calls: {aims}"
        )
        command.add_argument(
            "--set",
            type=_setting,
            action="append",
            default=[],
            metavar="NAME=VALUE",
            help="replace a setting of plan.py",
        )
    return parser


def _setting(text: str) -> tuple[str, object]:
    name, _, value = text.partition("=")
    if name not in (types := get_type_hints(Plan)):
        raise argparse.ArgumentTypeError(f"there is no setting {name!r}: choose from {', '.join(types)}")
    if choices := (PLAN_CHOICES | {"action": tuple(AIMS.keys() & ACTIONS.keys())}).get(name):
        if value not in choices:
            raise argparse.ArgumentTypeError(f"{name} is one of {', '.join(sorted(choices))}")
        return name, value
    if types[name] is bool:
        if value not in ("True", "False"):
            raise argparse.ArgumentTypeError(f"{name} is True or False")
        return name, value == "True"
    if not re.fullmatch(r"\d+" if types[name] is int else r"\d+(\.\d+)?", value):
        raise argparse.ArgumentTypeError(f"{name} is a {'whole ' * (types[name] is int)}number without a sign")
    return name, types[name](value)


def _mutant_name(text: str) -> str:
    if text not in PRODUCT_MUTANTS:
        raise argparse.ArgumentTypeError(f"there is no mutant {text!r}: choose from {', '.join(PRODUCT_MUTANTS)}")
    return text


def _count(text: str) -> int:
    if not text.isdecimal() or not int(text):
        raise argparse.ArgumentTypeError("give a whole number of at least 1")
    return int(text)


def _hunt(name: str, seeds: range) -> bool:
    """Print and return whether a seed catches the mutant."""
    if (caught := hunt(name, seeds.start, len(seeds))) is None:
        print(f"{name}: NOT CAUGHT in {len(seeds)} seeds", flush=True)
        return False
    runs, result = caught
    print(f"{name}: caught by {result.violations[0].checker} in run {runs}. {result.replay}", flush=True)
    return True


def _print_violations(result: Result) -> None:
    for violation in result.violations:
        print(f"seed {result.seed}, {violation.checker}: {violation.text}")
    if result.violations:
        print(f"Replay it: {result.replay}", flush=True)


def _print_summary(results: list[Result]) -> None:
    counts = sum((result.counts for result in results), Counter[str]())
    verdicts = Verdicts()
    for result in results:
        verdicts.add(result.excuses)
    print(f"{len(results)} seeds, {sum(bool(result.violations) for result in results)} failed")
    print(f"events: {', '.join(f'{name} {count}' for name, count in sorted(counts.items())) or 'none'}")
    print(*verdicts.lines(), sep="\n")
