"""Entries of one batch that arrive one by one: the node stores one certificate, and verifies each entry fully."""

import msgspec
import pytest

from quorumcache.core.model import Entry, Malformed
from quorumcache.core.node.upkeep import received_entries
from quorumcache.core.node.upkeep.recovery import ENTRIES_AT_ONCE, SHARDS_AT_ONCE_MAX, Recovery
from tests.core.node.recovery import OP_TIME_US, Restart
from tests.support.batches import Alone, Draft, passed_on
from tests.support.cluster import START_US, Cluster, configuration_of

COUNT = 24


def draft_of(cluster: Cluster, count: int = COUNT) -> Draft:
    draft = Draft(cluster.configuration)
    for i in range(count):
        draft.put(f"k{i}", b"value %d" % i, at_us=START_US)
    return draft


def fill(cluster: Cluster) -> None:
    """Give the whole batch to all nodes except node 0."""
    for node in (1, 2, 3):
        cluster.nodes[node].handle(draft_of(cluster).commit(), cluster.now_us)


def batches_of(restart: Restart) -> set[int]:
    return {id(stored.batch) for stored in restart.node.slots.current.values()}


def test_a_node_that_recovered_has_each_certificate_once() -> None:
    restart = Restart(f=1, shards=4, fill=fill)
    restart.run()
    slots = restart.node.slots
    assert len(slots.current) == COUNT
    assert len(batches_of(restart)) == 1
    (batch,) = {stored.batch.certificate: stored.batch for stored in slots.current.values()}.values()
    assert batch.stored_count == COUNT
    for stored in slots.current.values():
        restart.cluster.nodes[1].verifier.check_entry(stored.entry())


def test_an_entrys_own_path_is_counted_and_released() -> None:
    """A few entries of a batch keep their own Merkle paths, which count as their memory."""
    restart = Restart(f=1, fill=fill)
    slots, other = restart.node.slots, restart.cluster.nodes[1].slots
    for slot in list(other.current)[3:]:
        for node in (1, 2, 3):
            restart.cluster.nodes[node].slots.drop(slot)
    restart.run()
    paths = sum(len(stored.path or b"") for stored in slots.current.values())
    assert paths >= 3 * 32 * 4
    own = sum(map(slots.cost_of, slots.current.values()))
    assert own >= sum(map(other.cost_of, other.current.values())) + paths
    for slot in list(slots.current):
        slots.drop(slot)
    assert slots.memory.bytes_used == 0
    assert all(slots.memory.batch_with(entry.certificate) is None for entry in [draft_of(restart.cluster).entry()])


def test_a_missing_entry_of_a_batch_that_is_here_needs_no_path() -> None:
    alone = Alone()
    draft = draft_of(Cluster(configuration=alone.configuration))
    commit = draft.commit()
    commit.bundles[0].items.pop()
    alone.codes(commit)
    entry = draft.entry(COUNT - 1)
    stored = received_entries.as_stored(alone.node, received_entries.check_entry(alone.node, entry), entry)
    assert stored.path is None
    assert stored.batch is next(iter(alone.node.slots.current.values())).batch
    assert stored.entry() == entry


def test_a_stored_certificate_is_not_verified_again() -> None:
    alone = Alone()
    draft = draft_of(Cluster(configuration=alone.configuration))
    alone.codes(passed_on(draft.entry(0), alone.configuration))
    alone.node.verifier._remembered.clear()
    before = alone.node.verifier.verified_count
    received_entries.check_entry(alone.node, draft.entry(1))
    assert alone.node.verifier.verified_count == before


def forged(draft: Draft) -> list[Entry]:
    good = draft.entry(1)
    certificate = good.certificate
    grant = certificate.grants[0]
    replace = msgspec.structs.replace
    return [
        replace(good, certificate=replace(certificate, signature=bytes(64))),
        replace(good, certificate=replace(certificate, grants=certificate.grants[:-1])),
        replace(
            good,
            certificate=replace(certificate, grants=(replace(grant, signature=bytes(64)), *certificate.grants[1:])),
        ),
        replace(good, certificate=replace(certificate, count=COUNT + 1)),
        replace(good, position=2),
        replace(good, path=bytes(len(good.path))),
        replace(good, salted=good.salted + b"!"),
        replace(good, header=draft.headers[2]),
    ]


@pytest.mark.parametrize("number", range(8))
def test_a_certificate_that_differs_in_any_bit_is_verified(number: int) -> None:
    """A node skips verification only for an exact copy of a certificate that it holds.

    A changed certificate or entry is verified, and so rejected.
    """
    alone = Alone()
    draft = draft_of(Cluster(configuration=alone.configuration))
    alone.codes(passed_on(draft.entry(0), alone.configuration))
    with pytest.raises(Malformed):
        received_entries.check_entry(alone.node, forged(draft)[number])


def test_an_entry_of_an_unknown_configuration_is_rejected_even_with_a_stored_certificate() -> None:
    """An entry of a configuration that no longer counts is rejected, even if the node holds its certificate."""
    alone = Alone()
    draft = draft_of(Cluster(configuration=alone.configuration))
    alone.codes(passed_on(draft.entry(0), alone.configuration))
    alone.node.verifier.chain.clear()
    with pytest.raises(Malformed, match="configuration"):
        received_entries.check_entry(alone.node, draft.entry(1))


def test_two_certificates_of_one_batch_are_kept_apart() -> None:
    alone = Alone()
    draft = draft_of(Cluster(configuration=alone.configuration))
    for position, nodes in enumerate([(0, 1, 2), (1, 2, 3), (0, 1, 2)]):
        alone.codes(passed_on(draft.entry(position, nodes), alone.configuration))
    one, two = draft.certificate((0, 1, 2)), draft.certificate((1, 2, 3))
    found = [alone.node.slots.memory.batch_with(certificate) for certificate in (one, two)]
    assert [None if batch is None else batch.certificate for batch in found] == [one, two]


def test_large_shards_are_recovered_one_at_a_time() -> None:
    """The entries that wait for q reports are bounded: the larger the shards, the fewer are recovered at once."""
    cluster = Cluster(configuration=configuration_of(shards=64))
    node = cluster.start(0)
    recovery = Recovery(node, START_US, first_id=0)
    for size, shards in ((0, SHARDS_AT_ONCE_MAX), (ENTRIES_AT_ONCE // 3, 3), (ENTRIES_AT_ONCE, 1), (10**9, 1)):
        recovery._rounds.clear()
        recovery.outbox.clear()
        recovery._entries_in_one = size
        recovery._advance(START_US + 2 * OP_TIME_US)
        assert len(recovery._rounds) == shards
        assert len(recovery.outbox) == 3 * shards
