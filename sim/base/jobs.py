"""The parts that the commands of both simulators share: the argument for a seed, and work in several processes."""

import argparse
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor


def add_seed(parser: argparse.ArgumentParser, kind: Callable[[str], int]) -> None:
    """Let a command take its seed as `--seed 7`, or as `7`. `seed_of` returns it."""
    parser.add_argument("--seed", type=kind, help="the number that decides the run")
    # `seed_of` checks this one. Otherwise the value of an unknown option would be reported as a bad seed.
    parser.add_argument("bare_seed", nargs="?", metavar="SEED", help="the same as --seed")
    parser.set_defaults(seed_parser=parser)


def seed_of(options: argparse.Namespace) -> int:
    """Return the seed that a command was given. Exit with the command's usage unless it has exactly one."""
    parser = options.seed_parser
    if (options.seed is None) == (options.bare_seed is None):
        parser.error("give one seed, as in --seed 7")
    if options.seed is None:
        options = parser.parse_args([f"--seed={options.bare_seed}"])
    return int(options.seed)


def mapped[T, R](function: Callable[[T], R], items: Iterable[T], jobs: int) -> Iterator[R]:
    """Yield the result of `function` for each of `items`, in order. More than one job run in other processes."""
    if jobs <= 1:
        yield from map(function, items)
        return
    with ProcessPoolExecutor(max_workers=min(jobs, 4 * (os.cpu_count() or 1))) as pool:
        waiting: deque[Future[R]] = deque()
        for item in items:
            waiting.append(pool.submit(function, item))
            if len(waiting) >= 4 * jobs:  # A million seeds would need too many futures.
                yield waiting.popleft().result()
        yield from (future.result() for future in waiting)
