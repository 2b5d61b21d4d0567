"""Formats bytes, times, numbers and commands for people."""

import datetime
import shlex
from pathlib import Path


def as_text(data: bytes, bytes_max: int = 1024) -> str:
    """Return printable UTF-8 as text and other bytes as hex. Anything after `bytes_max` is cut off."""
    cut = data[:bytes_max]
    more = "..." if len(data) > bytes_max else ""
    try:
        text = cut.decode()
    except UnicodeDecodeError:
        return f"0x{cut.hex()}{more}"
    return f"{text}{more}" if text.isprintable() else f"{text!r}{more}"


def time_text(time_us: int) -> str:
    """Return a time in UTC. `time_us` is in microseconds since 1970."""
    try:
        time = datetime.datetime.fromtimestamp(time_us / 1_000_000, datetime.UTC)
    except OverflowError, ValueError, OSError:
        return f"{time_us} us after 1970, beyond any calendar"
    return time.strftime("%Y-%m-%d %H:%M:%S.%f UTC")


def bytes_text(count: float) -> str:
    """Return a number of bytes with a suitable unit."""
    for unit in ("B", "KiB", "MiB"):
        if count < 1024:
            return f"{count:.0f} {unit}" if unit == "B" else f"{count:.1f} {unit}"
        count /= 1024
    return f"{count:.1f} GiB"


def count_text(count: float) -> str:
    """Return a number with commas between the thousands."""
    return f"{count:,.0f}"


def node_command(directory: Path, name: str) -> str:
    """Return the command that starts a node from the cluster's `directory`, with the storage of the systemd unit."""
    storage = ["--storage", "sqlite", "--data-dir", str(directory / f"data-{name}")]
    return shlex.join(["quorumcache", "node", "--cluster", str(directory), "--name", name, *storage])
