"""The order in which keys are evicted: used keys stay, even during a scan, and the policy's own memory is bounded.

A *ghost* is the fingerprint of a recently evicted key. For the queues, see docs/internals/spec/07b-eviction.md.
"""

from collections.abc import Iterable
from itertools import islice

from hypothesis import given
from hypothesis import strategies as st

from quorumcache.core.node.store import eviction
from quorumcache.core.node.store.eviction import GHOSTS_MIN, SKIPPED_KEYS_MAX, USES_MAX, Ghosts, Policy


def name(number: int) -> bytes:
    return b"key %d" % number


def fill(policy: Policy, names: Iterable[bytes], room: int, cost: int = 1) -> list[bytes]:
    """Add keys one by one, and evict others to stay within `room` bytes. Return the evicted keys."""
    gone = []
    for key in names:
        while policy.keys_bytes + cost > room:
            victim = next(policy.victims())
            policy.evicted(victim)
            gone.append(victim)
        policy.added(key, cost)
    return gone


def test_a_scan_does_not_evict_used_keys() -> None:
    policy = Policy()
    busy = [name(i) for i in range(50)]
    fill(policy, busy, 100)
    for key in busy * 2:
        policy.touched(key)
    gone = fill(policy, (b"scan %d" % i for i in range(10_000)), 100)
    assert not set(gone) & set(busy)
    assert len(gone) == 10_000 - 50


def test_one_use_is_not_enough_to_stay_and_two_are() -> None:
    """A key that was read once may go, and a key that was read twice stays.

    Many keys are read once after their write.
    """
    policy = Policy()
    fill(policy, [b"once", b"twice"], 10)
    for key in (b"once", b"twice", b"twice"):
        policy.touched(key)
    gone = fill(policy, (name(i) for i in range(10)), 10)
    assert b"once" in gone
    assert b"twice" not in gone


def test_the_first_filling_does_not_begin_with_the_most_used_key() -> None:
    policy = Policy(places := {})
    for number in range(20):
        policy.added(name(number), 1)
        places[name(number)].uses = eviction.USES_TO_STAY if number else USES_MAX
    assert next(policy.victims()) == name(1)


def test_a_key_that_returns_soon_after_its_eviction_enters_the_main_queue() -> None:
    policy = Policy()
    gone = fill(policy, (name(i) for i in range(101)), 100)
    assert gone == [name(0)]
    fill(policy, [name(0)], 100)
    gone = fill(policy, (b"scan %d" % i for i in range(1000)), 100)
    assert name(0) not in gone
    assert policy.places[name(0)].in_main


def test_a_much_read_key_is_evicted_after_three_rounds_without_a_read() -> None:
    """A key that was read thousands of times still goes after three rounds of the main queue without a read."""
    policy = Policy()
    fill(policy, [b"flooded"], 100)
    for _ in range(10_000):
        policy.touched(b"flooded")
    assert policy.places[b"flooded"].uses == USES_MAX
    for i in range(2000):
        key = name(i)
        fill(policy, [key], 100)
        policy.touched(key)
        policy.touched(key)
    assert b"flooded" not in policy.places


def test_a_skipped_victim_hides_no_others_and_is_offered_again() -> None:
    """§7: Keys that are too young to go must not hide those that may go, in either queue."""
    policy = Policy()
    fill(policy, (name(i) for i in range(100)), 100)
    for i in range(50):
        policy.touched(name(i))
        policy.touched(name(i))
    fill(policy, (b"new %d" % i for i in range(60)), 100)
    offered = list(islice(policy.victims(), 3 * len(policy)))
    assert set(offered) == set(policy.places)


def test_a_search_for_a_victim_is_bounded_even_if_all_keys_were_used() -> None:
    """If all keys were used, a search for a victim still looks at a bounded number of them.

    Otherwise the first eviction of a large node would pass over every key three times.
    """
    policy = Policy()
    for i in range(2 * SKIPPED_KEYS_MAX + 100):
        policy.added(name(i), 1)
        policy.places[name(i)].uses = USES_MAX
    policy.evicted(next(policy.victims()))
    moved = sum(place.in_main for place in policy.places.values())
    assert moved <= SKIPPED_KEYS_MAX
    assert sum(place.uses < USES_MAX for place in policy.places.values()) <= 2 * SKIPPED_KEYS_MAX


def test_keys_that_come_and_go_without_eviction_leave_nothing_behind() -> None:
    """If keys expire and nothing is ever evicted, the queues do not grow."""
    policy = Policy()
    for i in range(5000):
        policy.added(name(i), 10)
        if i >= 20:
            policy.removed(name(i - 20))
    assert len(policy) == 20
    assert policy.keys_bytes == 200
    assert len(policy._small) + len(policy._main) < 20 + 20 + 2 * eviction._STALE_SLACK


def test_ghosts_take_memory_in_proportion_to_the_keys_held() -> None:
    policy = Policy()
    fill(policy, (name(i) for i in range(30_000)), 1000)
    assert 8 * 1000 <= policy.ghosts_bytes <= 8 * 4 * 1000
    for victim in islice(policy.victims(), 990):
        policy.evicted(victim)
    assert policy.ghosts_bytes <= 8 * GHOSTS_MIN


@given(st.lists(st.binary(max_size=4), max_size=40, unique=True))
def test_only_added_keys_have_ghosts_and_each_is_taken_once(keys: list[bytes]) -> None:
    ghosts = Ghosts()
    for key in keys[::2]:
        ghosts.add(key)
    assert not any(ghosts.take(key) for key in keys[1::2])
    first = [key for key in keys if ghosts.take(key)]
    assert set(first) <= set(keys[::2])
    if keys:
        assert keys[(len(keys) - 1) // 2 * 2] in first, "the last key that was added must still be there"
    assert not any(ghosts.take(key) for key in keys)


STEPS = st.lists(
    st.tuples(st.sampled_from(["add", "touch", "remove", "resize", "evict", "veto"]), st.integers(0, 11)), max_size=120
)


@given(STEPS)
def test_the_sums_match_a_simple_model_and_every_key_is_offered_for_eviction(steps: list[tuple[str, int]]) -> None:
    policy = Policy()
    costs: dict[bytes, int] = {}
    for what, number in steps:
        key = name(number)
        if what == "add" and key not in costs:
            policy.added(key, costs.setdefault(key, number + 1))
        elif what == "touch":
            policy.touched(key)
        elif what == "remove" and key in costs:
            policy.removed(key)
            del costs[key]
        elif what == "resize" and key in costs:
            policy.resized(key, 5)
            costs[key] += 5
        elif what == "evict" and costs:
            victim = next(policy.victims())
            policy.evicted(victim)
            del costs[victim]
        elif what == "veto":
            offered = list(islice(policy.victims(), number))
            assert set(offered) <= set(costs)
        assert policy.keys_bytes == sum(costs.values())
        assert len(policy) == len(costs)
        assert set(policy.places) == set(costs)
    for victim in policy.victims():
        policy.evicted(victim)
        del costs[victim]
    assert not costs
    assert policy.keys_bytes == 0


@given(STEPS)
def test_the_same_calls_give_the_same_order(steps: list[tuple[str, int]]) -> None:
    def order() -> list[bytes]:
        policy = Policy()
        gone = []
        for what, number in steps:
            key = name(number)
            if what == "add" and key not in policy.places:
                policy.added(key, number + 1)
            elif what == "touch":
                policy.touched(key)
            elif what == "evict" and len(policy):
                gone.append(next(policy.victims()))
                policy.evicted(gone[-1])
        return gone + list(islice(policy.victims(), 2 * len(policy)))

    assert order() == order()
