"""Encodes replies for programs that speak only protocol 8. They refuse the fields that protocol 9 has added."""

from __future__ import annotations

from typing import Any, Final

from msgspec.structs import astuple, replace

from quorumcache.core import messages as m
from quorumcache.wire import codec

#: Nodes send these to their peers, but not to those of protocol 8.
UNKNOWN_REQUESTS: Final = (m.AskLock,)


def encode(reply: m.Reply) -> bytes:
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
    return codec.encode(reply)
