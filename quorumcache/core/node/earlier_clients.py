"""Keeps the data of revoked writers from clients before protocol 6, which would return it (§6, revoked fields)."""

from __future__ import annotations

from typing import Final

from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.model import header_slot, header_writer
from quorumcache.core.node.handlers.read import digests_without
from quorumcache.core.node.state import NodeState

#: Clients of this protocol and later take a revoked field for a tombstone.
REVOKED_FIELDS_PROTOCOL: Final = 6
NEEDS_UPGRADE: Final = "the key has data of a revoked writer, which this client cannot leave out: upgrade the client"


def for_earlier_client(node: NodeState, request: m.Request, reply: m.Reply | None) -> m.Reply | None:
    """Return `reply` so that the node neither shows nor confirms an entry with data of a revoked writer."""
    if reply is None or not node.configuration.revoked:
        return reply
    if isinstance(request, m.Commit) and isinstance(reply, m.CommitReply):
        headers = (item.header for bundle in request.bundles for item in bundle.items)
        codes = (
            m.REVOKED if _is_revoked_field(node, raw) else code for raw, code in zip(headers, reply.codes, strict=True)
        )
        return replace(reply, codes=bytes(codes))
    if not isinstance(reply, m.ReadReply | m.ReadFullReply | m.OutlineReply | m.FieldsReply):
        return reply
    withheld = [_has_revoked_data(node, slot) for slot in m.slots_read_by(request)]
    if not any(withheld):
        return reply
    if not isinstance(reply, m.ReadReply):
        return m.Reject(request.id, reply.clock_us, m.NOT_ALLOWED, NEEDS_UPGRADE)
    return replace(reply, digests=digests_without(node, reply.digests, withheld))


def _is_revoked_field(node: NodeState, raw: bytes) -> bool:
    slot = header_slot(raw)
    return node.configuration.is_revoked(header_writer(raw)) and node.slots.place_of(slot) != slot


def _has_revoked_data(node: NodeState, slot: bytes) -> bool:
    slots = node.slots
    key = slots.keys.get(slots.place_of(slot)) if slots.keys else None  # Only then has the read checked the slot.
    return key is not None and key.has_revoked_data
