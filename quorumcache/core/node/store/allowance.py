"""Counts what writers with limits use at one node: bytes, keys, fields, and their rate of writes.

Both stored and promised entries count. config/parts.py defines the limits.
"""

import heapq
from collections.abc import Iterable
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.config.parts import Limits
from quorumcache.core.config.rights import ADMIN
from quorumcache.core.model import (
    DELETE,
    SALT_BYTES,
    Header,
    header_is_delete,
    header_salted_bytes,
    header_writer,
    slot_parts,
)
from quorumcache.core.node.store.records import Promise, StoredEntry
from quorumcache.core.types.base import is_base_slot

_SECOND_US: Final = 1_000_000
#: The parts of a writer's use.
USES: Final = ("bytes", "keys", "fields")


class _Used:
    """One writer's use: [bytes, keys, fields] of its current entries, and the same of its open promises.

    From `rate_free_us` on, its earlier writes no longer count towards its rate.
    """

    __slots__ = ("limits", "name", "open", "rate_free_us", "stored")

    def __init__(self, name: str, limits: Limits) -> None:
        self.name = name
        self.limits = limits
        self.stored = [0, 0, 0]
        self.open = [0, 0, 0]
        self.rate_free_us = 0


class Allowances:
    """The use of every writer that has limits. Other writers are not counted."""

    def __init__(self, configuration: Configuration) -> None:
        self._rights = configuration.rights_table
        self._max_skew_us = configuration.max_skew_us
        #: Slot -> the header that the node voted for in an exact namespace. It counts like an open promise.
        self._votes: dict[bytes, Header] = {}
        self._used = {
            writer.key: _Used(writer.name, writer.limits) for writer in configuration.writers if writer.limits.are_any
        }

    @property
    def are_any(self) -> bool:
        """Return whether any writer has limits."""
        return bool(self._used)

    def uses(self) -> dict[bytes, list[int]]:
        """Return for each writer the bytes, keys and fields of its entries, and then those of its promises."""
        return {writer: used.stored + used.open for writer, used in self._used.items()}

    def largest_uses(self, count: int) -> dict[str, dict[str, int]]:
        """Return the use of the `count` writers whose entries have the most bytes, by name."""
        largest = heapq.nlargest(count, self._used.values(), key=lambda used: used.stored[0])
        return {used.name: dict(zip(USES, used.stored, strict=True)) for used in largest}

    def held_by(self, writer: bytes, slot: bytes) -> list[tuple[int, int]]:
        """Return the use and the limit of the writer's bytes, and of its keys, if it has such a limit in `slot`."""
        if (used := self._limited(writer, slot)) is None:
            return []
        uses = (used.stored[0], used.limits.bytes_max), (used.stored[1], used.limits.keys_max)
        return [(count, most) for count, most in uses if most]

    # --- called by `Slots` ---

    def entered(self, slot: bytes, raw: bytes, sign: int) -> None:
        """Count an entry that became current in the slot (`sign` 1) or is no longer current (-1)."""
        used = self._limited(header_writer(raw), slot)
        if used is not None:
            _add(used.stored, slot, entry_size(raw), sign, is_delete=header_is_delete(raw))

    def promised(self, header: Header, sign: int) -> None:
        """Count a promise that was opened (`sign` 1) or closed (-1)."""
        used = self._limited(header.writer, header.slot)
        if used is not None:
            _add_open(used.open, header, sign)

    def voted(self, slot: bytes, header: Header) -> None:
        """Count the node's vote for this header, in place of its earlier vote in the slot."""
        self.vote_ended(slot)
        if header.writer in self._used:
            self._votes[slot] = header
            self.promised(header, 1)

    def vote_ended(self, slot: bytes) -> None:
        """Stop counting the node's open vote in `slot`. Called when the voted entry was stored or given up."""
        header = self._votes.pop(slot, None)
        if header is not None:
            self.promised(header, -1)

    def take_over(self, before: Allowances | None) -> None:
        """Take the rates and votes from `before`, so that a writer at its limit stays there in the next epoch. The
        caller counts entries and promises again."""
        for slot, header in {} if before is None else before._votes.items():
            self.voted(slot, header)
        for key, used in self._used.items():
            old = None if before is None else before._used.get(key)
            used.rate_free_us = 0 if old is None else old.rate_free_us

    # --- called by the rules ---

    def fault(self, header: Header, now_us: int) -> str:
        """Return which limit of its writer the header itself breaks, or an empty string."""
        used = self._limited(header.writer, header.slot)
        if used is None or header.kind == DELETE:
            return ""
        limits = used.limits
        if limits.value_bytes_max and header.size > limits.value_bytes_max:
            return f"values of the writer {used.name} have at most {limits.value_bytes_max} bytes"
        latest_us = now_us + limits.ttl_s_max * _SECOND_US + self._max_skew_us
        has_ttl_limit = limits.ttl_s_max and is_base_slot(header.slot)
        if has_ttl_limit and not 0 < header.expires_at_us <= latest_us:
            return f"values of the writer {used.name} live at most {limits.ttl_s_max} s, and need a time to live"
        return ""

    def denial(self, header: Header, stored: StoredEntry | None) -> str:
        """Return which limit the writer has reached with its stored entries, or an empty string.

        `stored` is the slot's current entry. A deletion makes room, so it is never denied here. Only the limit on the
        rate applies to it, in `delay`.
        """
        used = self._limited(header.writer, header.slot)
        if used is None or header.kind == DELETE:
            return ""
        over = _over(used.limits, used.stored, header, stored)
        return f"the writer {used.name} is at its limit of {over}" if over else ""

    def delay(self, header: Header, stored: StoredEntry | None, now_us: int, here: Iterable[Promise] = ()) -> str:
        """Return which limit the writer has reached for the moment, or an empty string.

        That is its rate, or another limit if its open promises are counted too. `here` is the slot's open promises. The
        writer's promises and votes in this slot do not count, because at most one of them will be stored. If they
        counted, a write that is proposed again would wait for itself.
        """
        used = self._limited(header.writer, header.slot)
        if used is None:
            return ""
        rate = used.limits.writes_per_s
        if rate and used.rate_free_us - now_us > _SECOND_US - _SECOND_US // rate:
            return f"the writer {used.name} is at its limit of {rate} writes a second"
        if header.kind == DELETE:
            return ""
        both = [stored_ + open_ for stored_, open_ in zip(used.stored, used.open, strict=True)]
        for other in (*(promise.header for promise in here), self._votes.get(header.slot)):
            if other is not None and other.writer == header.writer:
                _add_open(both, other, -1)
        over = _over(used.limits, both, header, stored)
        return f"the writer {used.name} is near its limit of {over}, and has other open writes" if over else ""

    def refusal(
        self, header: Header, stored: StoredEntry | None, now_us: int, here: Iterable[Promise] = ()
    ) -> tuple[int, str]:
        """Return the code and reason if `denial` or `delay` refuses the header, otherwise 0 and an empty string."""
        if over := self.denial(header, stored):
            return m.DENIED, over
        if over := self.delay(header, stored, now_us, here):
            return m.BUSY, over
        return 0, ""

    def granted(self, header: Header, now_us: int) -> None:
        """Count a granted header towards its writer's rate."""
        used = self._limited(header.writer, header.slot)
        if used is not None and used.limits.writes_per_s:
            used.rate_free_us = max(used.rate_free_us, now_us) + _SECOND_US // used.limits.writes_per_s

    def _limited(self, writer: bytes, slot: bytes) -> _Used | None:
        """Return the writer's use, or None if it has no limits or may exceed them here."""
        used = self._used.get(writer)
        if used is None:
            return None
        namespace, name, _ = slot_parts(slot)
        return None if self._rights.may(writer, ADMIN, namespace, name) else used


def entry_size(raw: bytes) -> int:
    """Return the bytes that an entry counts: its header and its value."""
    return len(raw) + header_salted_bytes(raw) - SALT_BYTES


def _add_open(sums: list[int], header: Header, sign: int) -> None:
    _add(sums, header.slot, len(header.raw) + header.size, sign, is_delete=header.kind == DELETE)


def _add(sums: list[int], slot: bytes, size: int, sign: int, *, is_delete: bool) -> None:
    sums[0] += sign * size
    if not is_delete:  # A deletion frees its place at once: the writer need not wait until the tombstone is forgotten.
        sums[1 if is_base_slot(slot) else 2] += sign


def _over(limits: Limits, sums: list[int], header: Header, stored: StoredEntry | None) -> str:
    """Return which limit `sums` and this header exceed together, or an empty string."""
    own = stored is not None and header_writer(stored.header) == header.writer
    more = len(header.raw) + header.size - (entry_size(stored.header) if own and stored is not None else 0)
    grows_beyond_limit = more > 0 and sums[0] + more > limits.bytes_max
    if limits.bytes_max and grows_beyond_limit:
        return f"{limits.bytes_max} bytes"
    has_value = stored is not None and not header_is_delete(stored.header)
    if own and has_value:
        return ""
    if is_base_slot(header.slot):
        return f"{limits.keys_max} keys" if limits.keys_max and sums[1] >= limits.keys_max else ""
    return f"{limits.fields_max} fields" if limits.fields_max and sums[2] >= limits.fields_max else ""
