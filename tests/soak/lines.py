"""Measures which lines of the core and of the Redis layer's storage run.

SlipCover removes the probe of a line after its first hit, so a measured run is almost as fast as any other. It has to
see the modules while they are imported, so this file imports nothing from `quorumcache` or `sim`.
"""

from functools import cache
from itertools import groupby
from pathlib import Path
from typing import Final

from slipcover import FileMatcher, ImportManager, Slipcover

ROOT: Final = Path(__file__).resolve().parents[2]
PACKAGES: Final = ("quorumcache/core", "quorumcache/redis_store")
#: Line numbers by the path of their file, relative to ROOT.
Lines = dict[str, set[int]]


@cache
def _probes() -> Slipcover:
    return Slipcover(immediate=True, exclude_lines=[])


def start() -> None:
    """Measure all modules of PACKAGES that this process imports from now on."""
    ImportManager(_probes(), FileMatcher([ROOT / package for package in PACKAGES])).__enter__()


def newly_run() -> Lines:
    """Return all lines that have run in this process, or nothing if no further line has run since the last call."""
    if not _probes().newly_seen:
        return {}
    files = _probes().get_coverage()["files"]
    return {Path(path).resolve().relative_to(ROOT).as_posix(): set(x["executed_lines"]) for path, x in files.items()}


class LineCoverage:
    """Adds up the lines that ran. Each line that Python compiles to code counts, and none is excluded."""

    def __init__(self) -> None:
        self._all: Lines = {
            path.relative_to(ROOT).as_posix(): set(Slipcover.lines_from_code(compile(path.read_bytes(), path, "exec")))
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
