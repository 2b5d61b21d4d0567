"""A Byzantine writer signs headers that break the rules of their form or type."""

from quorumcache.core.model import (
    DELETE,
    FIELD_BYTES_MAX,
    PUT,
    encode_header,
    parse_header,
    slot_of,
    slot_parts,
    stamp_of,
)
from sim.protocol.adversary.garbling import damaged_bytes
from sim.protocol.adversary.shared_knowledge import Proposal
from sim.protocol.adversary.writers import ByzantineWriter


def prepare_damaged(writer: ByzantineWriter) -> None:
    """Ask for promises for a copy of a known header, with the writer's own stamp and one damaged part.

    The writer never commits it, because the damage may happen to leave a valid header with a meaningless value.
    """
    draw = writer.draw
    entries = writer.conspiracy.entries
    if not entries:
        return
    header = parse_header(entries[draw.choice(list(entries))][-1].header)
    namespace, key, field = slot_parts(header.slot)
    field = field.replace(header.writer, writer.key.public)
    kind = header.kind
    size = header.size
    expires_at_us = 0
    metadata = header.metadata
    match draw.randrange(6):
        case 0:
            field = damaged_bytes(draw, field)[:FIELD_BYTES_MAX]
        case 1 | 2:
            metadata = damaged_bytes(draw, metadata)
        case 3:
            kind = DELETE
            size = 0
        case 4:
            kind = PUT
            size = size + 1
        case _:
            kind = PUT
            expires_at_us = writer.world.now_us + 1_000_000
    stamp = stamp_of(writer.world.now_us, writer.key.public, draw.getrandbits(64))
    raw = encode_header(slot_of(namespace, key, field), stamp, kind, draw.randbytes(32), size, expires_at_us, metadata)
    writer.conspiracy.signed.add(raw)
    proposal = Proposal(writer.configuration, writer.key, [raw], [b""])
    writer.prepare(proposal, writer.members(proposal))
