"""Compares the memory that a node's process may need with the limit of its cgroup."""

import contextlib
from collections.abc import Iterator
from pathlib import Path, PurePosixPath
from typing import Final

#: The interpreter, the caches of fixed size, and the buffers of sessions.
BASE_MIB: Final = 150
#: A process takes this much for each byte of `--memory-mib`: the allocator leaves gaps, and tables grow in steps.
FACTOR: Final = 1.25


def process_mib(memory_mib: int) -> int:
    """Return the memory to reserve for a node with this `--memory-mib`. See docs/reference/storage.md."""
    return BASE_MIB + round(FACTOR * memory_mib)


def cgroup_warning(memory_mib: int, root: Path = Path("/")) -> str:
    """Return a warning if the cgroup allows less than `process_mib`, or else an empty string."""
    needed_mib = process_mib(memory_mib)
    limit_mib = min(_limits_mib(root), default=needed_mib)
    if limit_mib >= needed_mib:
        return ""
    fitting_mib = int((limit_mib - BASE_MIB) / FACTOR)
    return (
        f"with --memory-mib {memory_mib}, the node can need {needed_mib} MiB, but its container or cgroup allows "
        f"{limit_mib} MiB. The system may kill it when it is full. Raise that limit"
    ) + (f", or use --memory-mib {fitting_mib}" if fitting_mib > 0 else "")


def _limits_mib(root: Path) -> Iterator[int]:
    """Yield the limits of the process's cgroup and of its ancestors, for versions 1 and 2."""
    try:
        lines = (root / "proc/self/cgroup").read_text(errors="surrogateescape").splitlines()
    except OSError:
        return  # The system has no cgroups.
    for line in lines:
        controllers, _, path = line.partition(":")[2].partition(":")
        if controllers and "memory" not in controllers.split(","):
            continue
        name = "memory.limit_in_bytes" if controllers else "memory.max"
        own = PurePosixPath(path.lstrip("/"))
        with contextlib.suppress(OSError, ValueError):  # Version 1 tells the limit of ancestors that it hides.
            for row in (root / "sys/fs/cgroup" / controllers / "memory.stat").read_text().splitlines():
                if row.startswith("hierarchical_memory_limit "):
                    yield int(row.split()[1]) >> 20
        for group in (own, *own.parents):
            # A container sees only a part of the path. A group without a limit has no such file, or says "max".
            with contextlib.suppress(OSError, ValueError):
                yield int((root / "sys/fs/cgroup" / controllers / group / name).read_bytes()) >> 20
