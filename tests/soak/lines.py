"""Measures which lines of the core and of the Redis layer's storage run.

Python stops reporting a line after its first hit, so a measured run is almost as fast as any other. The lines of
imports count too, so this file imports nothing from `quorumcache` or `sim`.
"""

import sys
from itertools import groupby
from pathlib import Path
from types import CodeType
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
PACKAGES: Final = ("quorumcache/core", "quorumcache/redis_store")
#: Line numbers by the path of their file, relative to ROOT.
Lines = dict[str, set[int]]


_FOLDERS: Final = tuple(f"{ROOT / package}/" for package in PACKAGES)
_unreported: Final[Lines] = {}


def start() -> None:
    """Measure the lines of PACKAGES that this process runs from now on."""
    monitoring = sys.monitoring
    monitoring.use_tool_id(monitoring.COVERAGE_ID, "soak")
    monitoring.register_callback(monitoring.COVERAGE_ID, monitoring.events.LINE, _note)
    monitoring.set_events(monitoring.COVERAGE_ID, monitoring.events.LINE)


def _note(code: CodeType, number: int) -> object:
    if code.co_filename.startswith(_FOLDERS):
        _unreported.setdefault(code.co_filename.removeprefix(f"{ROOT}/"), set()).add(number)
    return sys.monitoring.DISABLE


def newly_run() -> Lines:
    """Return the lines that have run for the first time since the last call."""
    lines = dict(_unreported)
    _unreported.clear()
    return lines


def _lines_in(code: CodeType) -> set[int]:
    """Return the lines that can run. A function's first line runs with the code around it, and annotations never do."""
    own = {number for _, _, number in code.co_lines() if number}
    inner = (each for each in code.co_consts if isinstance(each, CodeType) and each.co_name != "__annotate__")
    return own.union(*map(_lines_in, inner))


class LineCoverage:
    """Adds up the lines that ran. Each line that Python compiles to code counts, and none is excluded."""

    def __init__(self) -> None:
        self._all: Lines = {
            path.relative_to(ROOT).as_posix(): _lines_in(compile(path.read_bytes(), path, "exec"))
            for package in PACKAGES
            for path in sorted((ROOT / package).rglob("*.py"))
        }
        self._missing: Lines = {path: set(numbers) for path, numbers in self._all.items()}

    def add(self, lines: Lines) -> None:
        """Note that `lines` have run."""
        for path, numbers in lines.items():
            self._missing.get(path, set()).difference_update(numbers)

    def summary(self) -> str:
        """Return the share of the lines that ran, for each package."""
        return "; ".join(f"{package}/ {self._share(package + '/')}" for package in PACKAGES)

    def details(self) -> list[str]:
        """Return a row for each file with lines that never ran. The file with the most of them comes first."""
        paths = sorted((path for path in self._all if self._missing[path]), key=lambda path: -len(self._missing[path]))
        return [f"{path} {self._share(path)}; never: {self._ranges(path)}" for path in paths]

    def _share(self, prefix: str) -> str:
        paths = [path for path in self._all if path.startswith(prefix)]
        total = sum(len(self._all[path]) for path in paths)
        ran = total - sum(len(self._missing[path]) for path in paths)
        return f"{1000 * ran // total / 10} % ({ran:,} of {total:,})"

    def _ranges(self, path: str) -> str:
        runs = groupby(sorted(self._all[path]), self._missing[path].__contains__)
        gaps = [list(numbers) for is_missing, numbers in runs if is_missing]
        return " ".join(f"{gap[0]}-{gap[-1]}" if len(gap) > 1 else str(gap[0]) for gap in gaps)
