"""Runs many seeds on one or several processes. Results come in the order of the seeds."""

import traceback
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from sim.base.jobs import mapped
from sim.protocol.checkers.base import EXCUSES_SEPARATOR
from sim.protocol.checkers.promises import by_promise
from sim.protocol.results import run
from sim.protocol.settings import BadSetting, SimConfig

_CHUNK = 8


class Result(NamedTuple):
    """The result of one seed. `checker` and `text` are empty if no property was violated."""

    seed: int
    digest: str
    checker: str
    text: str
    ops: int
    messages: int
    undecided: int
    virtual_s: float
    excuses: dict[str, str]


class Verdicts:
    """Counts in how many runs each checker gave a verdict, and why it gave none in the others."""

    def __init__(self) -> None:
        self._counts: defaultdict[str, Counter[str]] = defaultdict(Counter)  # checker -> excuse -> runs
        self._runs: Counter[str] = Counter()

    def add(self, excuses: Mapping[str, str]) -> None:
        """Count one run, and each excuse that it used."""
        for checker, excuse in by_promise(excuses).items():
            self._counts[checker].update(excuse.split(EXCUSES_SEPARATOR))
            self._runs[checker] += 1

    def headline(self) -> str:
        """Return how many promises were checked, and how many of them with exceptions."""
        excused_count = sum(counts.keys() != {""} for counts in self._counts.values())
        return f"{len(self._counts)} promises checked, {excused_count} of them with exceptions in some runs"

    def lines(self) -> list[str]:
        """Return one line for the checkers that judged every run that they apply to, and one for each other checker."""
        whole = [f"{name} {counts['']}" for name, counts in self._counts.items() if counts.keys() == {""}]
        lines = [f"verdicts in every run that they apply to: {', '.join(whole)}"] if whole else []
        for name, counts in self._counts.items():
            if left_out := [f"{count} not: {excuse}" for excuse, count in counts.most_common() if excuse]:
                lines.append(f"{name}: verdicts in {counts['']} of {self._runs[name]} runs; {'; '.join(left_out)}")
        return lines


def run_chunk(config: SimConfig, seeds: Sequence[int]) -> list[Result]:
    """Run these seeds one after another in this process."""
    results = []
    for seed in seeds:
        try:
            found = run(config, seed)
        except BadSetting:
            raise
        except Exception as crash:  # noqa: BLE001 - it fails this seed, whose replay shows the whole traceback
            results.append(Result(seed, "", "crash", _text_of(crash), 0, 0, 0, 0.0, {}))
            continue
        violation = found.violations[0] if found.violations else None
        results.append(
            Result(
                seed,
                found.digest,
                violation.checker if violation else "",
                violation.text if violation else "",
                found.op_count,
                found.message_count,
                found.undecided,
                (found.end_us - found.start_us) / 1e6,
                found.excuses,
            )
        )
    return results


def _text_of(crash: Exception) -> str:
    place = traceback.extract_tb(crash.__traceback__)[-1]
    return f"{type(crash).__name__} in {place.name} ({Path(place.filename).name}:{place.lineno}): {crash}"


def results_of(config: SimConfig, seeds: range, *, jobs: int = 1) -> Iterator[Result]:
    """Run seeds and yield their results in order."""
    size = _CHUNK if jobs > 1 else 1
    for chunk in mapped(partial(run_chunk, config), (seeds[at : at + size] for at in range(0, len(seeds), size)), jobs):
        yield from chunk
