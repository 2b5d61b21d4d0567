"""Old promises, entries and tombstones that a node may drop, and how each drop raises the floor (§3 and §7)."""

import pytest
from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.model import DELETE, digest_of
from quorumcache.core.node.state import NodeLimits
from quorumcache.core.node.store.memory import batch_cost
from quorumcache.core.node.store.slots import Slots
from tests.support.batches import SECOND_US, Alone
from tests.support.cluster import START_US, configuration_of, slot

#: The ages at which entries may be evicted (2 `max_skew`) and promises dropped (2 `max_skew` + `op_time`).
AGE_US = 2 * SECOND_US
PROMISE_AGE_US = 7 * SECOND_US


def later(alone: Alone, by_us: int) -> None:
    alone.now_us += by_us
    alone.node.tick(alone.now_us)


# --- promises ---


def test_a_promise_is_kept_for_2_max_skew_and_op_time() -> None:
    """§3: A promise may be dropped when it is older than 2 `max_skew` + `op_time`, and not before."""
    alone = Alone()
    assert alone.grants(alone.draft().put())
    later(alone, PROMISE_AGE_US)
    assert (alone.promises(), alone.floor()) == (1, 0)
    later(alone, 1)
    assert (alone.promises(), alone.floor()) == (0, START_US)


def test_dropping_a_promise_raises_the_floor_to_its_time() -> None:
    """§3: A dropped promise raises the floor to the time of its stamp, for promises only."""
    alone = Alone()
    draft = alone.draft().put(at_us=START_US + SECOND_US)
    assert alone.grants(draft)
    later(alone, PROMISE_AGE_US + 1)
    assert alone.floor() == START_US + SECOND_US
    assert alone.refusal(draft).code == m.BELOW_FLOOR
    assert alone.commit(draft) == ["OK"]


def test_promises_age_out_instead_of_blocking() -> None:
    """§11: Writers that crash between prepare and commit do not block the slot for ever."""
    alone = Alone()
    for i in range(4):
        assert alone.grants(alone.draft(nonce=i).put(at_us=START_US + i))
    wanted = alone.draft(nonce=4).put(at_us=START_US + 4)
    assert alone.refusal(wanted).code == m.BUSY
    alone.now_us += PROMISE_AGE_US + 1
    assert alone.grants(wanted), "the old promises must go without a tick"
    assert alone.floor() == START_US


def test_old_promises_make_room_in_the_table() -> None:
    """§3, prepare rule 7: A table full of old promises makes room for new ones.

    Only young promises block it.
    """
    alone = Alone(limits=NodeLimits(promises_max=2))
    assert alone.prepare(alone.draft().put("a").put("b")).bitmap == b"\x03"
    alone.now_us += PROMISE_AGE_US
    assert alone.refusal(alone.draft().put("c", at_us=alone.now_us)).code == m.BUSY
    alone.now_us += 1
    assert alone.grants(alone.draft().put("c", at_us=alone.now_us))


def test_dropping_a_promise_may_raise_the_floor_above_the_new_header() -> None:
    """§3, prepare rule 5: Dropping a promise to make room may raise the floor above the new header."""
    alone = Alone(limits=NodeLimits(promises_max=1))
    assert alone.grants(alone.draft().put(at_us=START_US + SECOND_US))
    alone.now_us += PROMISE_AGE_US + 1
    refusal = alone.refusal(alone.draft("w2").put(at_us=START_US + 5))
    assert (refusal.code, refusal.time_us) == (m.BELOW_FLOOR, START_US + SECOND_US)


def test_a_tick_does_a_bounded_amount_of_work() -> None:
    """One tick drops at most 256 promises."""
    alone = Alone()
    draft = alone.draft()
    for i in range(300):
        draft.put(f"k{i}")
    alone.prepare(draft)
    later(alone, PROMISE_AGE_US + 1)
    assert len(alone.node.slots.promises) == 300 - 256
    later(alone, 0)
    assert len(alone.node.slots.promises) == 0


# --- eviction ---


def cost(slots: Slots) -> int:
    """Return the cost of all entries. A batch that several entries share is counted once."""
    stored = list(slots.current.values())
    shared = {id(h.batch): batch_cost(h.batch) for h in stored}
    return sum(map(slots.cost_of, stored)) + sum(shared.values())


def filled(count: int, *, shards: int = 1, fresh: bool = False) -> Alone:
    """Return a node with room for `count` entries, filled with k0, k1, ... whose stamps are one microsecond apart."""
    alone = Alone(configuration_of(shards=shards), fresh=fresh)
    base_us = START_US + (3 * SECOND_US if fresh else 0)
    for i in range(count):
        assert alone.commit(alone.draft().put(f"k{i}", at_us=base_us + i)) == ["OK"]
    alone.node.slots.memory.bytes_max = alone.node.slots.memory.bytes_used
    return alone


def test_evict_only_what_is_old() -> None:
    """§7 and §11: Only entries older than now - 2 `max_skew` may be evicted.

    A node full of younger ones answers FULL.
    """
    alone = filled(4)
    alone.now_us = START_US + AGE_US
    new = alone.draft().put("n0", at_us=alone.now_us)
    assert alone.refusal(new).code == m.FULL
    assert alone.commit(new) == ["FULL"]
    assert alone.floor() == 0
    alone.now_us += SECOND_US
    assert alone.grants(new)
    assert alone.node.slots.evictor.evicted_count > 0


def test_the_age_limit_for_eviction_is_exact_to_the_microsecond() -> None:
    """§7: The age limit for eviction is exact to the microsecond."""
    for age_us, code in ((AGE_US, "FULL"), (AGE_US + 1, "OK")):
        alone = filled(1)
        alone.now_us = START_US + age_us
        assert alone.commit(alone.draft().put("n0", at_us=alone.now_us)) == [code]


def test_eviction_raises_the_floor_to_its_time() -> None:
    """§7: Eviction takes the oldest entry and raises the floor to the time of its stamp."""
    alone = filled(4)
    alone.now_us = START_US + AGE_US + 10
    assert alone.commit(alone.draft().put("n0", at_us=alone.now_us)) == ["OK"]
    assert alone.value("k0") is None
    assert [alone.value(f"k{i}") for i in (1, 2, 3)] == [b"v"] * 3
    assert alone.floor() == START_US
    assert alone.commit(alone.draft().put("k0")) == ["EVICTED"], "an evicted entry must not come back"


def test_a_commit_never_evicts_its_own_slot() -> None:
    """§7: A longer value evicts entries of other slots, not of its own. The floor stays below the new stamp."""
    alone = filled(4)
    alone.now_us = START_US + 9 * SECOND_US
    assert alone.commit(alone.draft().put("k0", bytes(300), at_us=alone.now_us)) == ["OK"]
    assert alone.value("k0") == bytes(300)
    assert alone.floor() < alone.now_us


@pytest.mark.parametrize("shards", [1, 8])
def test_memory_stays_within_its_bound(shards: int) -> None:
    """`bytes_used` never exceeds `bytes_max`, and is exactly the cost of the entries that the node holds."""
    alone = filled(8, shards=shards)
    slots = alone.node.slots
    for i in range(60):
        alone.now_us += 3 * SECOND_US
        alone.commit(alone.draft().put(f"n{i % 13}", bytes(i * 7 % 90), at_us=alone.now_us))
        assert slots.memory.bytes_used <= slots.memory.bytes_max
        assert slots.memory.bytes_used == cost(slots)
        assert sorted(slots.current) == sorted(s for shard in slots.shards for s in shard.slots)
    assert slots.evictor.evicted_count > 20


def test_an_oversized_entry_is_refused_without_evicting() -> None:
    """An entry that is larger than the whole memory is refused with FULL, and evicts nothing."""
    alone = filled(2)
    alone.now_us += 9 * SECOND_US
    assert alone.commit(alone.draft().put("n", bytes(5000), at_us=alone.now_us)) == ["FULL"]
    assert len(alone.node.slots.current) == 2


def test_a_recovering_shard_evicts_and_reaps_nothing() -> None:
    """§7: A recovering shard evicts and reaps nothing until it is active."""
    alone = filled(2, fresh=True)
    alone.now_us = START_US + 60 * SECOND_US
    assert alone.refusal(alone.draft().put("n", at_us=alone.now_us)).code == m.FULL
    alone.node.slots.memory.bytes_max *= 2
    assert alone.commit(alone.draft().put("k0", b"", kind=DELETE, at_us=alone.now_us)) == ["OK"]
    later(alone, 10 * SECOND_US)
    assert alone.full("k0").entry is not None
    alone.node.slots.shards[0].recovering = False
    later(alone, 10 * SECOND_US)
    assert alone.full("k0").entry is None, "an active shard must reap the tombstone"


# --- reaping ---


def test_reap_a_tombstone() -> None:
    """§7: A tombstone older than now - 2 `max_skew` is reaped. The floor rises to the time of its stamp."""
    alone = Alone()
    assert alone.commit(alone.draft().put("k", b"", kind=DELETE)) == ["OK"]
    later(alone, AGE_US)
    assert alone.full().entry is not None
    later(alone, 1)
    assert (alone.full().entry, alone.floor()) == (None, START_US)
    assert alone.node.slots.reaper.reaped_count == 1


def test_reap_an_expired_entry() -> None:
    """§7: An entry is reaped 2 `max_skew` after it expired. By then it has expired by every correct clock."""
    alone = Alone()
    expires_at_us = START_US + 5 * SECOND_US
    assert alone.commit(alone.draft().put(expires_at_us=expires_at_us)) == ["OK"]
    later(alone, 5 * SECOND_US + AGE_US)
    assert alone.value() == b"v"
    later(alone, 1)
    assert (alone.value(), alone.floor()) == (None, START_US)


def test_reaping_an_overwritten_entry_keeps_its_replacement() -> None:
    """§7: When an overwritten entry expires, the entry that replaced it stays."""
    alone = Alone()
    assert alone.commit(alone.draft().put(expires_at_us=START_US + SECOND_US)) == ["OK"]
    assert alone.commit(alone.draft().put(value=b"stays", at_us=START_US + 1)) == ["OK"]
    later(alone, 60 * SECOND_US)
    assert (alone.value(), alone.floor()) == (b"stays", 0)


def test_overwritten_tombstones_do_not_pile_up() -> None:
    """The list of entries to reap stays bounded, even if a tombstone is overwritten thousands of times."""
    alone = Alone()
    for i in range(3000):
        header = alone.draft().put("k", b"", kind=DELETE, at_us=START_US + i)
        if i % 300 == 0:
            assert alone.commit(header) == ["OK"]
        stored = replace(alone.node.slots.current[slot("k")], digest=digest_of(header.headers[0]))
        alone.node.slots.reaper.schedule(slot("k"), stored, START_US + i - alone.node.slots.reaper.age_us)
    assert len(alone.node.slots.reaper._plans) < 1100


# --- starts ---


def test_a_node_without_state_starts_recovering_with_floors_ahead_of_its_clock() -> None:
    """§7: A node without stored state starts with all shards recovering, and floors at now + 2 `max_skew`."""
    alone = Alone(fresh=True)
    for shard in alone.node.slots.shards:
        assert (shard.floor_us, shard.recovering) == (START_US + 2 * SECOND_US, True)
    assert alone.refusal(alone.draft().put(at_us=START_US + SECOND_US)).code == m.BELOW_FLOOR
    assert alone.refusal(alone.draft().put(at_us=START_US + 3 * SECOND_US)).code == m.AHEAD


def test_a_floor_never_goes_down() -> None:
    """§7: The floor rises and never falls."""
    alone = Alone()
    shard = alone.node.slots.shards[0]
    alone.node.slots.floors.raise_plain(shard, START_US)
    alone.node.slots.floors.raise_plain(shard, START_US - 1)
    assert shard.floor_us == START_US
    assert alone.node.slots.floors.max_us == START_US
