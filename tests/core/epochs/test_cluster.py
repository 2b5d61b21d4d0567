"""§9 and decision 0016: a whole cluster moves to its next epoch while clients of both epochs use it.

Nodes seal, keep their state, join and recover with the code of core/. The tests hand over the messages between nodes.
"""

import random
from copy import deepcopy
from dataclasses import replace

import pytest

from quorumcache.core.client.outcome import Found, Missed, Written
from quorumcache.core.config import SignedConfiguration, amend
from quorumcache.core.node.lifecycle.ended_epoch import EndedEpoch
from quorumcache.core.node.node import Node
from quorumcache.core.node.upkeep.epoch_state import carry
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.proofs.seals import EpochSealer
from quorumcache.wire.keys import verify
from tests.support.batches import SECOND_US, Draft, passed_on
from tests.support.cluster import Cluster, configuration_of, key_of, slot
from tests.support.epoch_change import FIRST, Later, Move, value_of, with_nodes

KEYS = [f"k{i}" for i in range(6)]


def write_some(cluster: Cluster, draw: random.Random, known: dict[str, bytes], count: int, tag: str) -> None:
    """Write random keys successfully, and note their values in `known`. One node misses half of the writes."""
    client = cluster.client("w1")
    for i in range(count):
        key, value = draw.choice(KEYS), f"{tag}{i}".encode()
        cluster.now_us += 1000
        token = client.write(key, value)
        lost = draw.choice([None, *FIRST.nodes]) if draw.random() < 0.5 else None
        for _ in range(40):
            for node, request in client.take():
                if lost is None or node != lost.index:
                    client.deliver(node, request)
            if token in client.outcomes:
                break
            cluster.advance(50_000)
        assert isinstance(client.outcomes[token], Written), client.outcomes.get(token)
        known[key] = value


@pytest.mark.parametrize("seed", range(12))
def test_nothing_acknowledged_is_lost_or_read_stale_over_a_change(seed: int) -> None:
    """Decision 0016, points 1 to 4: A change of nodes loses no acknowledged write and causes no stale read.

    Nodes seal and activate in random order. In half of the runs, a writer is revoked as well.
    """
    draw = random.Random(f"epochs {seed}")
    names = draw.choice([[0, 1, 2, 3, 4], [0, 1, 2, 3, 4, 5, 6], [0, 1, 2, 3], [0, 1, 2, 3, 7], [0, 2, 4, 8, 9]])
    after = with_nodes(FIRST, names)
    if draw.random() < 0.5:
        writers = tuple(replace(w, status="revoked") if w.name == "w3" else w for w in after.writers)
        after = replace(after, writers=writers)
    move = Move(after)
    known: dict[str, bytes] = {}
    write_some(move.old, draw, known, 12, "e")
    for index in draw.sample(range(5), 5):
        if len(move.endings) < 2:
            write_some(move.old, draw, known, 1, f"s{index}")
        move.seal(index)
    for index in draw.sample(range(len(names)), len(names)):
        move.activate(index)
    reader = move.new.client(None)
    for key in KEYS:
        token = reader.read(key)
        reader.run()
        move.new.advance(6 * SECOND_US)
        outcome = reader.outcomes[token]
        assert isinstance(outcome, Found | Missed), outcome
        assert value_of(outcome) == known.get(key)
    # Stamps have to be above the floors of the nodes that joined.
    move.new.now_us += 3 * SECOND_US
    write_some(move.new, draw, known, 6, "n")
    for key in KEYS:
        outcome = move.new.client(None).get(key)
        assert outcome is not None
        assert value_of(outcome) == known.get(key)


def _read_in_both(seals: int) -> list[bytes | None]:
    """Return what a client of the first epoch reads after a write was completed in the next epoch.

    `seals` of the four nodes have sealed the first epoch. Node 0 lies and still answers there. The list is empty if the
    read fails.
    """
    before = configuration_of()
    after = amend.successor_of(before, grace_us=before.grace_us + 1)
    old = Cluster(configuration=before)
    new = Later(after, before, old.now_us + 1000)
    writer = old.client("w1")
    assert isinstance(writer.set("k", b"before"), Written)
    admin = key_of("admin")
    signed = SignedConfiguration(after, ((admin.public, admin.sign(SignedConfiguration(after).signed_message)),))
    for index in range(seals):
        node = old.nodes[index]
        ending = EpochSealer(before, node.key, node.sign, verify, lambda _successor: None)
        ending.seal(signed)
        if index:  # Node 0 lies: it still answers in the first epoch.
            old.nodes[index] = EndedEpoch(node, ending)  # type: ignore[assignment]
    for index in range(seals):
        was = old.nodes[index]
        slots = was.node.slots if isinstance(was, EndedEpoch) else was.slots
        key = key_of(f"node {index}")
        node = Node(after, index, key.sign, Verifier(verify, [after, before]), started_us=None)
        carry(slots, node.slots, key.public, new.now_us, node.verifier.chain)
        node.slots.hand_over()
        new.nodes[index] = node
        new.down.discard(index)
    if seals < before.q:
        # Node 3 breaks the rule: it joins the next epoch without a seal, and answers in both.
        node = Node(after, 3, key_of("node 3").sign, Verifier(verify, [after, before]), started_us=None)
        slots = deepcopy(old.nodes[3].slots, {id(before): before})  # It has the same state in both epochs.
        carry(slots, node.slots, node.key, new.now_us, node.verifier.chain)
        new.nodes[3] = node
        new.down.discard(3)
    assert isinstance(new.client("w2").set("k", b"after"), Written)
    reader = old.client(None)
    token = reader.read("k")
    reader.run()
    old.advance(6 * SECOND_US)
    outcome = reader.outcomes[token]
    return [value_of(outcome)] if isinstance(outcome, Found | Missed) else []


def test_a_client_of_the_previous_epoch_reads_no_replaced_value() -> None:
    """Decision 0016, point 1: With q seals, no quorum is left in the old epoch, so a client there reads nothing old.

    With only 2f seals, the client reads an old value.
    """
    assert _read_in_both(seals=3) == []
    assert _read_in_both(seals=2) == [b"before"]


def test_certificates_that_a_revoked_writer_held_back_are_never_read() -> None:
    """Decision 0016, point 4: Certificates that a revoked writer held back are never read in the next epoch."""
    writers = tuple(replace(w, status="revoked") if w.name == "w3" else w for w in FIRST.writers)
    move = Move(amend.successor_of(FIRST, writers=writers))
    honest = move.old.client("w1")
    assert isinstance(honest.set("k0", b"honest"), Written)
    hoard = [
        Draft(FIRST, "w3", nonce=i).put(key, b"hoard", at_us=move.old.now_us + 9 + i) for i, key in enumerate(KEYS)
    ]
    for draft in hoard:
        for index in FIRST.groups[draft.group].members:
            move.old.nodes[index].handle(draft.prepare(), move.old.now_us)
    entries = [d.entry(nodes=FIRST.groups[d.group].members[:3]) for d in hoard]

    def release(cluster: Cluster, index: int) -> None:
        for entry in entries:
            if index in cluster.nodes:
                cluster.nodes[index].handle(passed_on(entry, cluster.configuration), cluster.now_us)

    for index in range(5):
        if index > 2:
            release(move.old, index)  # Nodes that have not sealed yet still store the entries.
        move.seal(index)
        release(move.old, index)
    assert any(slot(key) in ended.node.slots.current for ended in move.sealed.values() for key in KEYS[1:])
    for index in range(5):
        release(move.new, index)
        move.activate(index)
        release(move.new, index)
        move.new.advance(6 * SECOND_US)
        for key in KEYS:
            token = (reader := move.new.client(None)).read(key)
            reader.run()
            move.new.advance(6 * SECOND_US)
            outcome = reader.outcomes[token]
            assert value_of(outcome) != b"hoard"
    for node in move.new.nodes.values():
        assert all(slot(key) not in node.slots.current for key in KEYS[1:])
