"""Encodes replies for programs that speak only protocol 8. They refuse the fields that protocol 9 has added."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.wire import codec


def encode(reply: m.Reply) -> bytes:
    """Do the same as `codec.encode`, but leave out holds and ends."""
    short: list[Any]
    if type(reply) is m.ReadFullReply:
        short = [(each.entry, each.floor_us) for each in reply.answers]
        reply = replace(reply, answers=short)
    elif type(reply) is m.ExactReportReply:
        short = [(each.entry, each.locked) for each in reply.items]
        reply = replace(reply, items=short)
    return codec.encode(reply)
