"""Reads the optional first line of a script, such as `#!lua flags=no-writes`, by Redis's rules."""

from __future__ import annotations

import shlex
from typing import Final

from quorumcache.client.redis_data.errors import Fault, shown

NO_WRITES: Final = b"no-writes"
#: The other flags have no effect here.
_SCRIPT_FLAGS: Final = (NO_WRITES, b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys")


def flags_of(source: bytes) -> set[bytes] | None:
    """Return the flags in a script's first line, or None if it has no such line. Raises Fault."""
    if not source.startswith(b"#!"):
        return None
    line, newline, _ = source.partition(b"\n")
    if not newline or b"\0" in line:
        raise Fault("ERR Invalid script shebang")
    try:
        engine, *options = (word.encode("latin-1") for word in shlex.split(line.decode("latin-1")))
    except ValueError:
        raise Fault("ERR Invalid engine in script shebang") from None
    if engine != b"#!lua":
        raise Fault(f"ERR Unexpected engine in script shebang: {shown(engine)}")
    flags = set()
    for option in options:
        if not option.startswith(b"flags="):
            raise Fault(f"ERR Unknown lua shebang option: {shown(option)}")
        for flag in option[6:].split(b",") if option[6:] else ():
            if flag not in _SCRIPT_FLAGS:
                raise Fault(f"ERR Unexpected flag in script shebang: {shown(flag)}")
            flags.add(flag)
    return flags
