"""The false answers of Byzantine nodes to peers that compare shards with them (§8).

The lies concern the shards' digests, the names of slots, fences, and the entries. A false entry is an old one, one of
another slot, or one without a valid certificate. Each request gets its own random choice.
"""

import random
from collections.abc import Callable
from typing import Final

from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.model import TIME_US_MAX, Entry, digest_of
from quorumcache.core.node.handlers.reports import SUM_BYTES
from sim.protocol.adversary.shared_knowledge import Conspiracy

_SUMS: Final = ("honest", "all differ", "all differ", "all differ", "short", "long", "odd", "silent")
_NAMES: Final = ("honest", "all", "all", "all", "hide", "old times", "disorder", "for ever", "silent")
_ENTRIES: Final = ("honest", "older", "older", "made up", "other slot", "fewer", "silent")
_FENCES: Final = ("honest", "all obsolete", "all obsolete", "old entry", "old entry", "short", "silent")
Fabricate = Callable[[bytes], Entry]


def lie_of(
    draw: random.Random,
    conspiracy: Conspiracy,
    configuration: Configuration,
    request: m.Request,
    reply: m.Reply,
    fabricate: Fabricate,
) -> m.Reply | None:
    """Return the reply to send to a peer instead of the honest one, or None to send nothing."""
    if isinstance(reply, m.ShardSumsReply):
        how = draw.choice(_SUMS)
        sums = {
            "all differ": draw.randbytes(len(reply.sums)),
            "short": reply.sums[:SUM_BYTES],
            "long": draw.randbytes(len(reply.sums) + SUM_BYTES),
            "odd": reply.sums[:-1],
        }.get(how, reply.sums)
        return None if how == "silent" else replace(reply, sums=sums)
    if isinstance(request, m.ShardList) and isinstance(reply, m.ShardListReply):
        return _names(draw, conspiracy, configuration, request, reply)
    if isinstance(request, m.ReadFull) and isinstance(reply, m.ReadFullReply):
        return _entries(draw, conspiracy, request, reply, fabricate)
    if isinstance(request, m.Fences) and isinstance(reply, m.FencesReply):
        return _fences(draw, conspiracy, request, reply)
    return reply


def _fences(
    draw: random.Random, conspiracy: Conspiracy, request: m.Fences, reply: m.FencesReply
) -> m.FencesReply | None:
    how = draw.choice(_FENCES)
    if how == "all obsolete":
        refused = m.SlotFence(b"", TIME_US_MAX, TIME_US_MAX)
        return replace(reply, shards=[TIME_US_MAX] * len(request.shards), slots=[refused] * len(request.slots))
    if how == "old entry":
        known = [conspiracy.entries.get(slot) for slot in request.slots]
        digests = [digest_of(draw.choice(entries).header) if entries else b"" for entries in known]
        return replace(reply, slots=[m.SlotFence(digest, 0, 0) for digest in digests])
    if how == "short":
        return replace(reply, shards=reply.shards[1:], slots=reply.slots[1:])
    return None if how == "silent" else reply


def _names(
    draw: random.Random,
    conspiracy: Conspiracy,
    configuration: Configuration,
    request: m.ShardList,
    reply: m.ShardListReply,
) -> m.ShardListReply | None:
    how = draw.choice(_NAMES)
    if how == "silent":
        return None
    if how == "hide":
        return replace(reply, items=[], more=False)
    if how == "old times":
        return replace(reply, items=[m.Named(i.slot, draw.randbytes(32), 0) for i in reply.items])
    if how == "disorder":
        return replace(reply, items=[*reply.items[::-1], *reply.items])
    if how in ("all", "for ever"):
        # List every slot of the shard that the adversary ever saw, with a recent time. Peers skip entries whose
        # write may still be running, so the time is just older than that.
        time_us = reply.clock_us - configuration.op_time_us - configuration.max_skew_us
        known = [s for s in sorted(conspiracy.entries) if s > request.after]
        here = [s for s in known if configuration.shard_of(s) == request.shard]
        items = [m.Named(slot, draw.randbytes(32), time_us) for slot in here]
        return replace(reply, items=items, more=how == "for ever")
    return reply


def _entries(
    draw: random.Random, conspiracy: Conspiracy, request: m.ReadFull, reply: m.ReadFullReply, fabricate: Fabricate
) -> m.ReadFullReply | None:
    how = draw.choice(_ENTRIES)
    if how == "silent":
        return None
    answers = list(reply.answers)
    if how == "fewer":
        answers = answers[1:]
    elif how != "honest":
        for i, slot in enumerate(request.slots):
            if how == "made up":
                answers[i] = m.FullAnswer(fabricate(slot), 0)
                continue
            other = draw.choice(list(conspiracy.entries)) if how == "other slot" and conspiracy.entries else slot
            known = conspiracy.entries.get(other)
            if known:
                answers[i] = m.FullAnswer(draw.choice(known), 0)
    return replace(reply, answers=answers)
