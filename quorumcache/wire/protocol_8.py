"""Encodes replies for programs that speak only protocol 8. They refuse the fields that protocol 9 has added."""

from __future__ import annotations

from typing import Any, Final

from msgspec.structs import astuple, replace

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.model import digest_of, header_slot
from quorumcache.wire import codec

#: Nodes send these to their peers, but not to those of protocol 8.
UNKNOWN_REQUESTS: Final = (m.AskLock,)


def encode(reply: m.Reply, configuration: Configuration) -> bytes:
    """Do the same as `codec.encode`, but leave out holds, ends and pledges."""
    short: list[Any]
    if type(reply) is m.ReportReply:
        return codec.encode_whole((m.ReportReply.__struct_config__.tag, *astuple(reply)[:-1]))
    if type(reply) is m.ReadFullReply:
        short = [(each.entry, each.floor_us) for each in reply.answers]
        reply = replace(reply, answers=short)
    elif type(reply) is m.ExactReportReply:
        short = [(each.entry, each.locked) for each in reply.items]
        reply = replace(reply, items=short)
    elif type(reply) is m.ReadReply and _withholds_one_expiry(reply, configuration):
        # Their cross-check reads one slot, and takes another digest than that of the entry for a lie.
        reply = replace(reply, digests=digest_of(reply.values[0]))
    return codec.encode(reply)


def _withholds_one_expiry(reply: m.ReadReply, configuration: Configuration) -> bool:
    """Return whether `reply` shows one exact entry, with the node's key in place of its digest (§17, expiry 3)."""
    header = reply.values[0] if reply.values else b""
    is_withheld = configuration.node_by_key(reply.digests) is not None
    return is_withheld and bool(header) and configuration.is_exact(header_slot(header))
