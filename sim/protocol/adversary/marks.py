"""False marks of transactions (§18), from Byzantine nodes and from Byzantine writers."""

import random

from msgspec.structs import replace

from quorumcache.core.client.transaction.marks import Content, Mark, TransactionIdentity, seen_in
from quorumcache.core.model import (
    PUT,
    SALT_BYTES,
    Entry,
    digest_of,
    encode_header,
    header_metadata,
    header_slot,
    header_time,
    header_writer,
    slot_parts,
    stamp_of,
    value_hash_of,
)
from quorumcache.core.proofs.lineage import successor_of
from sim.protocol.adversary.exact import ExactProposal, ballot_for, last_of
from sim.protocol.adversary.garbling import damaged_bytes
from sim.protocol.adversary.writers import ByzantineWriter, after


def with_false_mark(draw: random.Random, entry: Entry) -> Entry:
    """Return a committed mark with a made-up value, under the certificate of `entry`.

    If `entry` is a real mark, the false one names the same transaction.
    """
    header = entry.header
    real = seen_in(entry.header, entry.salted).mark
    slot = header_slot(header)
    writer = header_writer(header)
    identity = real.identity if real else TransactionIdentity(writer, b"", 0, slot_parts(slot)[1], b"")
    value = Mark(identity, None, _content(draw), is_committed=True).change(0).value
    salted = draw.randbytes(SALT_BYTES) + value
    value_hash = value_hash_of(salted)
    stamp = stamp_of(header_time(header) + 1, writer, int.from_bytes(value_hash[:8], "big"))
    header = encode_header(slot, stamp, PUT, value_hash, len(value), 0, header_metadata(header))
    return replace(entry, header=header, salted=salted)


def write_false_mark(writer: ByzantineWriter, slot: bytes, named: list[bytes]) -> None:
    """Store a certified mark of a transaction that never ran in `slot`. It may be damaged, or claim another writer.

    It names slots of `named` as its anchor and its other keys, which the writer does not touch.
    """
    draw = writer.draw
    conspiracy = writer.conspiracy
    anchor = draw.choice((slot, *named))
    before = last_of(writer, slot)
    at_anchor = conspiracy.entries.get(anchor, [])[-1:]
    identity = TransactionIdentity(
        writer.key.public,
        draw.randbytes(8),
        writer.world.now_us + draw.choice((-3_600_000_000, 0, 3_600_000_000)),
        slot_parts(anchor)[1],
        digest_of(at_anchor[0].header if at_anchor else b""),
    )
    real = [mark.identity for each in at_anchor if (mark := seen_in(each.header, each.salted).mark)]
    others = tuple(slot_parts(each)[1] for each in writer.some(named, 0))
    mark = Mark(draw.choice((identity, *real)), _content(draw), _content(draw), others, draw.random() < 0.5)
    value = mark.change(0).value
    time_us = max(writer.world.now_us, header_time(before) + 1 if before else 0)
    value = damaged_bytes(draw, value) if draw.random() < 0.2 else value
    proposal = ExactProposal(writer, slot, successor_of(before), time_us, mark=value)
    nodes = list(proposal.group.members)
    ballot = ballot_for(writer, proposal)
    pause_us = writer.pause_us()
    proposal.vote(ballot, nodes)
    after(writer, pause_us, lambda: proposal.lock(ballot, nodes))
    after(writer, 2 * pause_us, lambda: proposal.commit(writer.some(nodes, len(nodes) - 1)))
    conspiracy.forged["mark"] += 1


def _content(draw: random.Random) -> Content:
    return Content(draw.randbytes(SALT_BYTES) + b"forged %d" % draw.getrandbits(30), 0)
