"""The parts that the commands of both simulators share: the argument for a seed, and work in several processes."""

from __future__ import annotations

import argparse
import os
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ProcessPoolExecutor
from typing import TypeVar

T = TypeVar("T")
R = TypeVar("R")


def add_seed(parser: argparse.ArgumentParser, kind: Callable[[str], int]) -> None:
    """Let a command take its seed as `--seed 7`, or as `7`. `seed_of` returns it."""
    either = parser.add_mutually_exclusive_group(required=True)
    either.add_argument("--seed", type=kind, help="the number that decides the run")
    either.add_argument("bare_seed", nargs="?", type=kind, metavar="SEED", help="the same as --seed")


def seed_of(options: argparse.Namespace) -> int:
    """Return the seed that a command was given."""
    return int(options.bare_seed if options.seed is None else options.seed)


def mapped(function: Callable[[T], R], items: Iterable[T], jobs: int) -> Iterator[R]:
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
