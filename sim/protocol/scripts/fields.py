"""Scripts about keys with fields (§6): incomplete keys, and promises for generations that nodes do not know."""

from collections.abc import Iterator

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Found, Outcome
from quorumcache.core.config import amend
from quorumcache.core.model import DELETE, PUT, stamp_of, stamp_time
from quorumcache.core.types.base import field_slot
from quorumcache.core.types.counter import encode_totals
from sim.base.record import OK, PENDING
from sim.protocol.adversary.field_attacks import Part, sign
from sim.protocol.adversary.shared_knowledge import Proposal
from sim.protocol.scripts.catalogue import script
from sim.protocol.scripts.director import Director


@script("map", repair=False)
def part_of_a_key(director: Director) -> Iterator[int]:
    """Some correct nodes lack a field of a map. Another node, which has the field, loses its state.

    It has to recover the whole key. Otherwise too few nodes have the field.
    """
    for name in range(director.draw.choice((2, 4, 6))):
        yield from director.ended(director.start_keyed(director.writer, f"put {name}"))
    yield director.between(1_000, 20_000)
    director.hold(m.Commit, [director.writer], director.behind)
    yield from director.ended(director.start_keyed(director.writer, "put 9"))
    yield from director.wipe()
    yield from director.until_recovery_asks()
    while director.forgetful.recovers():
        yield director.between(5_000, 20_000)
    # A new time to live writes only the base, so it brings the field to nobody.
    yield from director.ended(director.start_keyed(director.reader, "touch"))


@script("siblings", shards=1, max_skew_ms=20)
def replaced_sibling(director: Director) -> Iterator[int]:
    """Some correct nodes miss that a sibling was replaced. A recovering node must not keep both siblings."""
    for what in ("blind", "read"):
        yield from director.ended(director.start_keyed(director.writer, what))
    yield director.between(5_000, 20_000)
    director.cut([director.writer], director.behind)
    director.hold(m.OutlineReply, director.cluster.nodes, director.behind)
    yield from director.ended(director.start_keyed(director.writer, "resolve"))
    yield from director.wipe()
    yield from director.until_recovery_asks()


@script("map", repair=False)
def two_generations(director: Director) -> Iterator[int]:
    """Some correct nodes miss that a map was deleted and written again. A recovering node must not take their field."""
    yield from director.ended(director.start_keyed(director.writer, "put 1"))
    yield director.between(5_000, 20_000)
    director.cut([director.writer], director.behind)
    director.hold(m.ReadFullReply, director.cluster.nodes, director.behind)
    for what in ("drop", "put 2"):
        yield from director.ended(director.start_keyed(director.writer, what))
    yield from director.wipe()
    yield from director.until_recovery_asks()
    yield from director.ended(director.start_keyed(director.reader, "read"))


@script("map", epochs=True, repair=False)
def field_across_epochs(director: Director) -> Iterator[int]:
    """A client reads a field whose writer still waits for the answers to its commit. Then the epoch ends.

    The writer has to commit the same entry again. It may not propose the field twice, so the write would fail.
    """
    writer = director.writer
    nodes = director.cluster.nodes
    yield from director.ended(director.start_keyed(writer, "put 1"))
    director.hold(m.CommitReply, nodes, [writer])
    op = director.start_keyed(writer, "put 2")
    yield director.between(10_000, 20_000)
    yield from director.ended(director.start_keyed(director.reader, "read"))
    director.order(amend.successor_of(director.cluster.chain[-1]), director.keepers[0])
    epoch = writer.configuration.epoch
    while writer.configuration.epoch == epoch and op.outcome == PENDING and not op.detail:
        yield 1_000
    director.release(nodes, [writer])
    yield from director.found(op)
    yield from director.found(director.start_keyed(director.reader, "read"))


@script("counter", repair=False)
def totals_to_come(director: Director) -> Iterator[int]:
    """A Byzantine writer tries to make the total in its field of a counter fall.

    1. It gets a high total promised for a future generation of the key.
    2. It writes the field in the current generation, with a later stamp. Nodes have to keep the promise of step 1.
    3. It asks for promises for a low total in the future generation. A node that dropped the first promise gives one.
    4. It begins that generation, and commits the high total and then the low one.
    """
    attacker = director.attacker
    draw = director.draw
    _, base = director.key
    op = director.start_keyed(director.writer, "add 2", ttl_us=director.between(100_000, 200_000))
    yield from director.ended(op)
    if op.outcome != OK:
        return
    slot = field_slot(base, attacker.key.public + bytes(8))
    time_us = director.cluster.now_us + director.between(0, director.skew_us // 2)
    nonce = draw.getrandbits(64)
    coming = stamp_of(time_us, attacker.key.public, nonce)
    nodes = list(director.cluster.configuration.group_of(base).members)

    def proposed(generation: bytes, added: int, after_us: int) -> Proposal:
        proposal = sign(attacker, [Part(slot, PUT, generation + encode_totals(added, 0))], time_us + after_us, nonce)
        attacker.prepare(proposal, nodes)
        return proposal

    high = proposed(coming, draw.randint(20, 99), 1)
    yield director.between(4_000, 10_000)
    here = proposed(op.generation, 1, 2)
    yield director.between(4_000, 10_000)
    attacker.commit(here, nodes)
    yield director.between(4_000, 10_000)
    low = proposed(coming, draw.randint(2, 19), 3)
    # The key expires, and the Byzantine writer starts the generation that it had planned.
    yield max(0, op.expires_at_us - director.cluster.now_us) + director.skew_us + director.between(1_000, 20_000)
    begins = sign(attacker, [Part(base)], time_us, nonce)
    attacker.prepare(begins, nodes)
    yield director.between(4_000, 10_000)
    for proposal in (begins, high, low):
        attacker.commit(proposal, nodes)
        yield director.between(4_000, 10_000)
        yield from director.ended(director.start_keyed(director.reader, "read"))


@script("map", repair=False)
def deletion_undone(director: Director) -> Iterator[int]:
    """A Byzantine writer brings back a deleted key.

    Before the deletion is committed, nodes promise the writer a base that continues the deleted generation. The writer
    commits this base when the deletion is complete.
    """
    attacker = director.attacker
    _, base = director.key
    yield from director.ended(director.start_keyed(director.writer, "put 1"))
    director.hold(m.Commit, [director.writer], [director.forgetful, *director.keepers, *director.behind])
    op = director.start_keyed(director.writer, "drop")
    yield director.between(3_000, 10_000)
    # The Byzantine nodes were asked for the same promise, so the Byzantine writer knows its stamp.
    promises = director.forgetful.node.slots.open.get(base)
    if not promises:
        return
    deleted = promises[-1].header.stamp
    time_us = max(stamp_time(deleted), director.cluster.now_us) + director.between(1, director.skew_us // 4)
    revives = sign(attacker, [Part(base, PUT, deleted)], time_us, director.draw.getrandbits(64))
    nodes = list(director.cluster.configuration.group_of(base).members)
    attacker.prepare(revives, nodes)
    yield director.between(4_000, 10_000)
    if director.chance(0.3):
        attacker.commit(revives, nodes)
        yield director.between(1_000, 5_000)
    director.release([director.writer], [director.forgetful, *director.keepers])
    yield from director.ended(op)
    attacker.commit(revives, nodes)
    yield director.between(4_000, 10_000)
    yield from director.ended(director.start_keyed(director.reader, "read"))


@script("map", repair=False)
def begun_again(director: Director) -> Iterator[int]:
    """A key has expired and is written again. When a client reads, only one node knows the new base.

    The others still show the fields of the old generation. They disagree about its expiry time, so the fast read
    cannot succeed.
    """
    writer = director.writer
    for name in range(director.draw.choice((1, 2, 3))):
        op = director.start_keyed(writer, f"put {name}", ttl_us=director.between(150_000, 300_000))
        yield from director.ended(op)
        if op.outcome != OK:
            return
    yield director.between(5_000, 20_000)
    one, late, *rest = director.draw.sample(
        [director.forgetful, *director.keepers, *director.behind], 1 + 2 * director.cluster.config.f
    )
    director.hold(m.Commit, [writer], [late])
    director.hold(m.ReadFull, [late], director.cluster.nodes)  # It would fetch the time to live that it has granted.
    # Keep about the same expiry time. With an earlier one, nodes would drop the old fields before the read.
    left_us = max(40_000, op.expires_at_us - director.cluster.now_us + director.between(-15_000, 15_000))
    touched = director.start_keyed(writer, "touch", ttl_us=left_us)
    yield from director.ended(touched)
    ends_us = max(op.expires_at_us, touched.expires_at_us)
    nodes = [one, late, *rest, *director.liars]
    while any(node.clock.read_us() <= ends_us for node in nodes):
        yield director.between(100, 1_000)
    director.hold(m.Commit, [writer], [*rest, *director.liars])
    again = director.start_keyed(writer, "put 7")
    base = director.key[1]
    old = one.node.slots.keys[base].generation if base in one.node.slots.keys else b""
    while again.outcome == PENDING and (base not in one.node.slots.keys or one.node.slots.keys[base].generation == old):
        yield director.between(100, 500)
    director.tell("read", one.index, "while only this node knows the new base")
    yield from director.ended(director.start_keyed(director.reader, "get 0"))
    director.release([writer], [late, *rest, *director.liars])
    yield from director.ended(again)
    yield from director.ended(director.start_keyed(director.reader, "read"))


@script("map", epochs=True, repair=False)
def revoked_tombstone(director: Director) -> Iterator[int]:
    """Byzantine nodes show a revoked writer's deletion of a key, and answer before the last correct nodes.

    All correct nodes have the key, so the read has to find it in a run without other faults. The script checks that
    itself, because the checkers excuse any miss of a key that a Byzantine writer has written.
    """
    cluster = director.cluster
    reader = director.reader
    role = director.role
    _, base = director.key
    for liar in director.liars:
        liar.lies = ()
    written = director.start_keyed(director.writer, "put 1")
    yield from director.ended(written)
    yield director.skew_us  # The attacker's stamp has to be above that of the key.
    deletion = sign(director.attacker, [Part(base, DELETE)], cluster.now_us, director.draw.getrandbits(64))
    director.attacker.prepare(deletion, list(cluster.configuration.group_of(base).members))
    yield director.between(4_000, 10_000)
    if written.outcome != OK or len(deletion.grants) < cluster.configuration.q:
        return
    director.order(director.revocation(), director.keepers[0])
    yield director.op_time_us + 3 * director.skew_us + director.between(200_000, 300_000)  # The deletion gets old.
    yield from director.ended(director.start_keyed(reader, "read"))  # The reader learns the epoch.
    role.slot, role.shown = base, deletion.entry()
    director.hold(m.ReadFull, [reader], director.keepers)
    outcomes: list[Outcome] = []
    reader.core.read(written.slot, reader.token(outcomes.append), full=True)
    yield director.between(4_000, 10_000)
    director.release([reader], director.keepers)
    yield (soon_us := director.op_time_us // 4)  # Later, the read asks again, and correct nodes may answer first.
    if director.is_alone and not any(isinstance(each, Found) for each in outcomes):
        cluster.fail("revocation", "a revoked writer's deletion hid a key that all correct nodes have")
    yield director.op_time_us - soon_us
