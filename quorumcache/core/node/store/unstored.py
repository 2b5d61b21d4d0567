"""Remembers the entries that a node has fetched from its peers, and has found no room for (§8, rule 16).

A peer's list of keys names no sizes. With the header, the node can tell whether fetching the entry again would help.
"""

from typing import Final

from quorumcache.core.model import Header, parse_header

#: The most bytes of noted headers. Further entries are fetched again in each comparison.
UNSTORED_BYTES_MAX: Final = 8 << 20
#: The memory for one note beside its header.
_NOTE_BYTES: Final = 200
#: All notes are dropped this often, because their entries may be gone at the peers.
_KEPT_US: Final = 3_600_000_000


class Unstored:
    """Verified headers, by their digests."""

    def __init__(self) -> None:
        self._headers: dict[bytes, bytes] = {}
        self._size_bytes = 0
        self._end_us = 0

    def note(self, header: Header, now_us: int) -> None:
        """Note that the entry of `header` has found no room."""
        if now_us >= self._end_us:
            self._headers.clear()
            self._size_bytes = 0
            self._end_us = now_us + _KEPT_US
        if header.digest not in self._headers and self._size_bytes < UNSTORED_BYTES_MAX:
            self._headers[header.digest] = header.raw
            self._size_bytes += len(header.raw) + _NOTE_BYTES

    def header_of(self, digest: bytes) -> Header | None:
        """Return the noted header with this digest, or None."""
        raw = self._headers.get(digest)
        return None if raw is None else parse_header(raw)
