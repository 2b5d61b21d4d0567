"""A node lets each loader and each deletion learn of the other, whatever it has forgotten (§3c)."""

import pytest

from quorumcache.core.model import slot_of
from quorumcache.core.node.store import loads
from quorumcache.core.node.store.loads import BulkDeletion, Loads
from quorumcache.testing import LocalCluster

CONFIGURATION = LocalCluster(tls=False).configuration
MEMORY_US = CONFIGURATION.load_memory_us
SLOT, OTHER = slot_of(b"default", b"user:7"), slot_of(b"default", b"shop:7")
USERS = BulkDeletion(b"default", b"user:", b"", None)


def test_a_loader_hears_only_of_deletions_of_its_key_that_came_before_its_record() -> None:
    table = Loads(CONFIGURATION)
    table.note_bulk_deletion(USERS, 1)
    table.note_bulk_deletion(USERS._replace(infix=b":draft"), 2)
    table.note_bulk_deletion(USERS._replace(client=b"no writer"), 3)
    assert (table.note_loader(SLOT, 4), table.note_loader(OTHER, 4)) == (1, 0)
    table.note_bulk_deletion(USERS, 5)
    assert table.note_loader(SLOT, 6) == 1
    assert table.note_loader(SLOT, 7 + MEMORY_US) == 5, "the record has ended"
    assert table.size_bytes < 400


def test_a_forgotten_deletion_holds_for_every_key() -> None:
    table = Loads(CONFIGURATION)
    for number in range(loads.DELETIONS_MAX + 1):
        table.note_bulk_deletion(USERS._replace(prefix=b"%d" % number), 1 + number)
    assert table.note_loader(OTHER, 1000) == 1


def test_a_node_without_room_is_blind_and_keeps_its_records(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loads, "BYTES_MAX", 400)
    table = Loads(CONFIGURATION)
    table.note_loader(SLOT, 1)
    assert table.loading_until_us(OTHER, 1) == 0
    table.note_loader(OTHER, 2)
    assert SLOT in table.slots_in(CONFIGURATION.shard_of(SLOT))
    assert table.loading_until_us(OTHER, 3) == table.blind_until_us == 2 + MEMORY_US
    assert table.loading_until_us(OTHER, 2 + MEMORY_US) == 0


def test_only_a_restart_or_another_group_makes_a_node_forget() -> None:
    table = Loads(CONFIGURATION)
    assert table.in_epoch(CONFIGURATION, 9) is table
    regrouped = table.in_epoch(LocalCluster(f=0, tls=False).configuration, 9)
    table.resume(9)
    for each in (table, regrouped):
        assert (each.note_loader(SLOT, 10), each.blind_until_us) == (9, 9 + MEMORY_US)
