"""Patterns of KEYS, SCAN and PSUBSCRIBE: * ? [a-z] [^a], and a backslash that escapes the next character.

Matching takes one step for each byte of the text, whatever the pattern.
"""

from typing import Final

from quorumcache.core.model import KEY_BYTES_MAX
from quorumcache.redis_store.errors import ErrorReply

#: Enough for any key in a channel's name, such as `__keyspace@0__:key`.
PATTERN_BYTES_MAX: Final = KEY_BYTES_MAX + 64


class Glob:
    """One pattern. Raises ErrorReply if it is too long."""

    def __init__(self, pattern: bytes) -> None:
        if len(pattern) > PATTERN_BYTES_MAX:
            raise ErrorReply(f"ERR a pattern of {len(pattern)} bytes: at most {PATTERN_BYTES_MAX} are allowed")
        #: The prefix of all texts that the pattern matches.
        self.prefix = b""
        #: The longest part that all these texts have after the prefix.
        self.infix = b""
        run = b""
        #: A *place* is an element of the pattern other than a star, or the pattern's end. `a*[bc]` has three: `a`,
        #: `[bc]` and the end. A set of places is an integer with one bit for each. `_stars` has the places that follow
        #: a star. `_fits[byte]` has the places that match `byte`.
        self._stars = 0
        # `named[byte]` has the places that list this byte. `others` has the places that match every byte that they do
        # not list: `?` and `[^...]`.
        named = [0] * 256
        others = 0
        is_prefix = True
        at = 0
        place = 1
        while at < len(pattern):
            byte = pattern[at]
            at += 1
            if byte == 0x2A:
                self._stars |= place
                is_prefix = False
                run = b""
                continue
            members = {byte}
            negated = False
            if byte == 0x3F:
                members = set()
                negated = True
            elif byte == 0x5B:
                negated = pattern[at : at + 1] == b"^"
                members, at = _class(pattern, at + negated)
            elif byte == 0x5C and at < len(pattern):
                members = {pattern[at]}
                at += 1
            for member in members:
                named[member] |= place
            if negated:
                others |= place
            is_literal = len(members) == 1 and not negated
            is_prefix = is_prefix and is_literal
            if is_prefix:
                self.prefix += bytes(members)
            else:
                run = run + bytes(members) if is_literal else b""
                self.infix = max(self.infix, run[:KEY_BYTES_MAX], key=len)
            place <<= 1
        self._fits = [others ^ places for places in named]
        self._end = place

    def matches(self, text: bytes) -> bool:
        """Return whether the pattern matches the whole text."""
        stars = self._stars
        fits = self._fits
        # Track all places where the match may continue, so that no part of the text is tried twice.
        places = 1
        for byte in text:
            places = places & stars | (places & fits[byte]) << 1
            if not places:
                return False
        return bool(places & self._end)


def _class(pattern: bytes, at: int) -> tuple[set[int], int]:
    """Return the bytes that a class `[...]` names, and the index after it."""
    members: set[int] = set()
    while at < len(pattern) and pattern[at] != 0x5D:
        if pattern[at] == 0x5C and at + 1 < len(pattern):
            at += 1
            members.add(pattern[at])
            at += 1
        elif pattern[at + 1 : at + 2] == b"-" and at + 2 < len(pattern):
            low, high = sorted((pattern[at], pattern[at + 2]))
            members.update(range(low, high + 1))
            at += 3
        else:
            members.add(pattern[at])
            at += 1
    return members, at + 1
