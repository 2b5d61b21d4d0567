"""Finds the preamble of a large value, for readers that do not join its pages. It does no IO."""

from collections.abc import Sequence

from quorumcache.core.model import slot_of, slot_parts
from quorumcache.core.types.envelopes import NO_PREAMBLE, PREAMBLE_BYTES_MAX, Preamble, preamble_of
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.values.envelope import has_label
from quorumcache.redis_store.errors import ErrorReply
from quorumcache.redis_store.records import BODY_AT, head_of, page_key
from quorumcache.redis_store.structures.long_string import LongString
from quorumcache.redis_store.structures.stored import ReadOnlyPages


def first_pages(slot: bytes, root: bytes) -> list[bytes]:
    """Return the slots of the pages that `preamble_behind` needs for the `root` in `slot`: usually one."""
    if (head := head_of(root)) is None:
        return []
    try:
        return [slot_of(slot_parts(slot)[0], page_key(head.id, number)) for number in _first_numbers(root)]
    except ErrorReply:
        return []


def readable_first_pages(space: Operations, slot: bytes, root: bytes) -> list[bytes]:
    """Do `first_pages`, but return none if the client may not read them. It then goes by the root alone.

    The right to a prefix leaves out the pages that a gateway has created.
    """
    slots = first_pages(slot, root)
    return slots if all(map(space.may_read, slots)) else []


def preamble_behind(root: bytes, contents: Sequence[bytes]) -> Preamble:
    """Return the preamble of a large value, given the decrypted contents of its `first_pages`.

    A damaged value has none, because no reader can join it.
    """
    if not contents:
        return NO_PREAMBLE
    pages = dict(zip(_first_numbers(root), contents, strict=True))
    try:
        start = LongString(ReadOnlyPages(lambda _: pages), root[BODY_AT:]).read(0, PREAMBLE_BYTES_MAX)
    except ErrorReply:
        return NO_PREAMBLE
    return preamble_of(start) if has_label(start) else NO_PREAMBLE  # Pages keep no other envelope.


def _first_numbers(root: bytes) -> list[int]:
    return LongString(ReadOnlyPages(lambda _: {}), root[BODY_AT:]).page_numbers(PREAMBLE_BYTES_MAX)
