"""A packed certificate comes back whole, and costs the same however its entries arrive."""

import pytest
from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.node.invariants import check_state
from quorumcache.core.node.upkeep.received_entries import as_stored, check_entry
from quorumcache.core.proofs.batch import Batch
from tests.support.batches import Alone


def written(count: int) -> Alone:
    alone = Alone()
    draft = alone.draft()
    for number in range(count):
        draft.put(f"user:{number}", bytes(128))
    alone.prepare(draft)
    assert alone.commit(draft) == ["OK"] * count
    return alone


@pytest.mark.parametrize("count", [1, 2, 3, 20])
def test_written_fetched_and_written_back_entries_cost_the_same(count: int) -> None:
    first, fetched, written_back = written(count), Alone().node, Alone().node
    entries = [stored.entry() for _, stored in first.node.slots]
    for entry in entries:
        header = check_entry(fetched, entry)
        assert fetched.slots.store(header.slot, as_stored(fetched, header, entry), first.now_us)
        bundle = m.Bundle(entry.certificate, b"", [m.Item(entry.position, entry.header, entry.salted, entry.path)])
        written_back.handle(m.Commit(1, written_back.configuration.digest, [bundle]), first.now_us)
    for node in (fetched, written_back):
        check_state(node)
        assert [stored.entry() for _, stored in node.slots] == entries
        assert node.slots.memory.bytes_used == first.node.slots.memory.bytes_used <= 1300 * count


def test_a_certificate_is_known_only_if_all_its_parts_are_equal() -> None:
    slots = written(2).node.slots
    (batch,) = {stored.batch for _, stored in slots}
    certificate = batch.certificate
    assert slots.memory.batch_with(certificate) is batch
    for name in certificate.__struct_fields__:
        other = replace(certificate, **{name: getattr(certificate, name) * 2 or b"x"})
        assert slots.memory.batch_with(other) is None, name


def test_batches_share_their_origin_unless_it_is_too_large() -> None:
    (certificate,) = [stored.batch.certificate for _, stored in written(1).node.slots]
    large = replace(certificate, writer=bytes(1000))
    assert Batch.of(certificate).origin is Batch.of(certificate).origin
    assert Batch.of(large).origin is not Batch.of(large).origin
