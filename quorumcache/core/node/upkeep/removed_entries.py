"""Skips removed namespaces in the reports that a joining node gets (§9).

A node that left a shard reports it as it was. Entries of a namespace that was removed since are no lie, although they
no longer count.
"""

from collections.abc import Sequence
from typing import Any

from msgspec import structs

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.model import FIELD_BYTES_MAX, KEY_BYTES_MAX, Entry, parse_header, slot_of
from quorumcache.core.proofs.certificate import Verifier


def before_removed[P: m.ReportReply | m.ExactReportReply](
    page: P, verifier: Verifier, asked: Configuration
) -> tuple[P, bytes]:
    """Cut `page` at the first namespace that was removed after the epoch `asked`. Raises Malformed.

    Return the part before that namespace, and the namespace's highest possible slot. The slot is empty if nothing was
    cut.
    """
    if all(epoch <= asked.epoch for epoch in verifier.removals.values()):
        return page, b""
    for count, item in enumerate(_items_of(page)):
        header = None if item is None else parse_header(item.header)
        if header is not None and verifier.is_removed(header.slot, asked):
            end = slot_of(header.namespace, b"\xff" * KEY_BYTES_MAX, b"\xff" * FIELD_BYTES_MAX)
            return structs.replace(page, more=False, **_first(page, count)), end
    return page, b""


def _items_of(page: m.ReportReply | m.ExactReportReply) -> Sequence[Entry | m.Locked | None]:
    return page.entries if isinstance(page, m.ReportReply) else [item.entry or item.locked for item in page.items]


def _first(page: m.ReportReply | m.ExactReportReply, count: int) -> dict[str, Any]:
    if isinstance(page, m.ReportReply):
        return {"entries": page.entries[:count], "partial": False}
    return {"items": page.items[:count]}
