"""Reads the first line of a script or a library, such as `#!lua flags=no-writes`, by Redis's rules."""

import re
import shlex
from typing import Final

from quorumcache.redis_store.errors import ErrorReply, shown

NO_WRITES: Final = b"no-writes"
#: The other flags have no effect here.
_SCRIPT_FLAGS: Final = (NO_WRITES, b"allow-oom", b"allow-stale", b"no-cluster", b"allow-cross-slot-keys")


def flags_of(source: bytes) -> set[bytes] | None:
    """Return the flags in a script's first line, or None if it has no such line. Raises ErrorReply."""
    if not source.startswith(b"#!"):
        return None
    engine, *options = _words_of(source, "ERR Invalid script shebang", "ERR Invalid engine in script shebang")
    if engine != b"#!lua":
        raise ErrorReply(f"ERR Unexpected engine in script shebang: {shown(engine)}")
    flags = set()
    for option in options:
        if not option.startswith(b"flags="):
            raise ErrorReply(f"ERR Unknown lua shebang option: {shown(option)}")
        for flag in option[6:].split(b",") if option[6:] else ():
            if flag not in _SCRIPT_FLAGS:
                raise ErrorReply(f"ERR Unexpected flag in script shebang: {shown(flag)}")
            flags.add(flag)
    return flags


def library_name_of(source: bytes) -> bytes:
    """Return the name in a library's first line, such as `#!lua name=queues`. Raises ErrorReply."""
    if not source.startswith(b"#!"):
        raise ErrorReply("ERR Missing library metadata")
    engine, *options = _words_of(source, "ERR Invalid library metadata", "ERR Invalid library metadata")
    for number, option in enumerate(options):
        if not option.lower().startswith(b"name="):
            raise ErrorReply(f"ERR Invalid metadata value given: {shown(option)}")
        if number:
            raise ErrorReply("ERR Invalid metadata value, name argument was given multiple times")
    if not options:
        raise ErrorReply("ERR Library name was not given")
    if not re.fullmatch(rb"\w+", name := options[0][5:]):
        raise ErrorReply(
            "ERR Library names can only contain letters, numbers, or underscores(_) and must be at least one "
            "character long"
        )
    if engine.lower() != b"#!lua":
        raise ErrorReply(f"ERR Engine '{shown(engine[2:])}' not found")
    return name


def _words_of(source: bytes, no_line: str, bad_quotes: str) -> list[bytes]:
    """Return the words of the first line. Raises ErrorReply with one of the two texts."""
    line, newline, _ = source.partition(b"\n")
    if not newline or b"\0" in line:
        raise ErrorReply(no_line)
    try:
        return [word.encode("latin-1") for word in shlex.split(line.decode("latin-1"))]
    except ValueError:
        raise ErrorReply(bad_quotes) from None
