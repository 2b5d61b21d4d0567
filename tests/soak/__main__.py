"""The command behind `make soak` and `make coverage`.

Exit status: 0 if all runs passed, 1 if one failed, 2 for bad options, 130 if it was stopped before a failure.
"""

import argparse
import math
import multiprocessing
import os
import random
import signal
import sys
import time
from collections import deque
from concurrent.futures import Future, ProcessPoolExecutor
from concurrent.futures.process import BrokenProcessPool
from pathlib import Path
from typing import Final

from sim.base.progress import shown
from tests.soak import worker
from tests.soak.page import Page, failure_text
from tests.soak.runs import Outcome, run_processes, run_simulated

#: The share of the time for real processes, and the longest single run with them.
_PROCESSES_SHARE: Final = 0.2
_PROCESSES_S_MAX: Final = 60.0
#: How many seeds wait for each process. Results count in the order of the seeds, so others work on during a slow one.
_SEEDS_AHEAD: Final = 64
_SEED_S_MAX: Final = 900.0
_SAVE_S: Final = 30.0
_MINUTES: Final = 10


class Soak:
    """Runs seeds and real processes. It prints each failure at once, and keeps the page in the file `path`, if any."""

    def __init__(self, page: Page, path: Path | None) -> None:
        self.page = page
        self._path = path
        self._saved_s = time.monotonic()

    def save(self) -> None:
        """Replace the file with the present page. Raises OSError."""
        self._saved_s = time.monotonic()
        if self._path is not None:
            draft = self._path.with_name(f"{self._path.name}.new")
            draft.write_text(self.page.text(details=True), encoding="utf-8")
            draft.replace(self._path)

    def _add(self, outcome: Outcome, *, is_simulated: bool = True) -> None:
        self.page.add(outcome, is_simulated=is_simulated)
        if outcome.violation:
            print(failure_text(outcome), flush=True)
        if outcome.violation or time.monotonic() - self._saved_s > _SAVE_S:
            self.save()

    def simulate(self, first_seed: int, count: float, seconds: float, jobs: int) -> None:
        """Run `count` seeds, but begin none after `seconds`. Either may be infinite."""
        page, end_s, begun = self.page, time.monotonic() + seconds, 0
        waiting: deque[Future[Outcome]] = deque()
        pool = ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn"), worker.start)
        try:
            with shown("seeds", None if math.isinf(count) else int(count)) as tell:
                while page.seeds_count < count and time.monotonic() < end_s:
                    while begun < count and len(waiting) < _SEEDS_AHEAD * jobs:
                        waiting.append(pool.submit(run_simulated, first_seed + begun))
                        begun += 1
                    self._add(waiting.popleft().result(_SEED_S_MAX))
                    tell(page.seeds_count, f"{len(page.failed)} failed")
        except BrokenProcessPool, TimeoutError:
            replay = f"python -m tests.soak --seed {first_seed + page.seeds_count} --seeds {len(waiting) + 1} --jobs 1"
            problem = f"a process died, or a seed took over {_SEED_S_MAX:g} s. No further seeds were run"
            self._add(Outcome("unfinished", replay, problem), is_simulated=False)
        finally:
            for child in multiprocessing.active_children():
                child.terminate()
            pool.shutdown(cancel_futures=True)

    def kill_nodes(self, first_seed: int, seconds: float) -> None:
        """Kill real nodes under load for `seconds`."""
        for number in range(math.ceil(seconds / _PROCESSES_S_MAX)):
            at_s = number * _PROCESSES_S_MAX
            print(f"killing real nodes: {at_s:.0f} of {seconds:.0f} s", file=sys.stderr, flush=True)
            self._add(run_processes(first_seed + number, min(_PROCESSES_S_MAX, seconds - at_s)), is_simulated=False)


def _options() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.soak", description="Look for rare faults, and say what was covered."
    )
    parser.add_argument("--minutes", type=float, help=f"how long to run at most (default without --seeds: {_MINUTES})")
    parser.add_argument("--seeds", type=int, help="how many seeds to run at most")
    parser.add_argument("--seed", type=int, default=random.randrange(10**9), help="the first seed (default: random)")
    parser.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="simulations at once")
    parser.add_argument("--details", action="store_true", help="also print each message type, rule and file")
    parser.add_argument("--page", type=Path, metavar="FILE", help="keep the page with all details in this file")
    parts = parser.add_mutually_exclusive_group()
    parts.add_argument("--processes-only", action="store_true", help="only kill real nodes")
    parts.add_argument("--seeds-only", action="store_true", help="start no real nodes")
    options = parser.parse_args()
    if options.minutes is None and options.seeds is None:
        options.minutes = _MINUTES
    if not all(each is None or 0 < each < 10**9 for each in (options.minutes, options.seeds, options.jobs)):
        parser.error("--minutes, --seeds and --jobs must be above 0, and below a billion")
    if options.seed < 0:
        parser.error("--seed must not be negative")
    if options.processes_only and options.seeds:
        parser.error("--processes-only runs no seeds: give --minutes instead of --seeds")
    return options


def main() -> int:
    options = _options()
    soak = Soak(Page(f"from seed {options.seed}"), options.page)
    try:
        soak.save()
    except OSError as problem:
        print(f"soak: cannot write {options.page}: {problem.strerror}", file=sys.stderr)
        return 2
    seconds = 60 * options.minutes if options.minutes else math.inf
    real_s = seconds * _PROCESSES_SHARE if options.minutes else _PROCESSES_S_MAX
    real_s = seconds if options.processes_only else 0 if options.seeds_only else real_s
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    is_whole = False
    try:
        print(f"Soak from seed {options.seed}. Ctrl-C ends it early.", flush=True)
        if not options.processes_only:
            soak.simulate(options.seed, options.seeds or math.inf, seconds - real_s, options.jobs)
        soak.kill_nodes(options.seed, real_s)
        is_whole = True
    except KeyboardInterrupt:
        soak.page.title += ", stopped before the end"
    finally:
        print(f"\n{soak.page.text(details=options.details)}", end="", flush=True)
        soak.save()
    return 1 if soak.page.failed else 0 if is_whole else 130


if __name__ == "__main__":
    sys.exit(main())
