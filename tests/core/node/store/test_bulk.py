"""§3: The fast path for a whole batch gives the replies and the state that the rules give for each header."""

from dataclasses import replace
from functools import partial

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorumcache.core import messages as m
from quorumcache.core.config.model import Configuration
from quorumcache.core.config.parts import Limits
from quorumcache.core.model import SALT_BYTES, parse_header, slot_parts
from quorumcache.core.node.handlers import admission, prepare
from quorumcache.core.node.invariants import check_state
from quorumcache.core.node.node import Node
from quorumcache.core.node.state import NodeLimits
from quorumcache.core.node.store import bulk
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.node.store.records import Promise
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.node.store.values import ValueStore
from tests.core.node.random_batches import (
    CONFIGURATION,
    LIMITS,
    S,
    Step,
    batches,
    commit_of,
    drafts_of,
    state_of,
)
from tests.support.batches import Alone, Draft
from tests.support.cluster import START_US, configuration_of

#: CONFIGURATION with limits for the writer w1. Its headers get the fast checks, but are promised one by one.
LIMITED = replace(
    CONFIGURATION,
    writers=(replace(CONFIGURATION.writers[0], limits=Limits(keys_max=2, writes_per_s=4)), CONFIGURATION.writers[1]),
)


def add_promise_by_the_rules(node: Node, promise: Promise) -> None:
    """Record a promise, and fail if the rules would have refused it."""
    assert prepare.refusal_of(node, promise, promise.recorded_us) is None
    Slots.add_promise(node.slots, promise)


@settings(max_examples=150, deadline=None)
@given(
    batches,
    st.sampled_from(LIMITS),
    st.sampled_from([CONFIGURATION, CONFIGURATION, LIMITED]),
    st.sampled_from([0, 0, 1500, 1 << 30]),
)
def test_the_fast_paths_do_what_the_rules_do(
    steps: list[Step], limits: NodeLimits, configuration: Configuration, stored_bytes_max: int
) -> None:
    quick, careful = Alone(configuration, limits=limits), Alone(configuration, limits=limits)
    quick.node.slots.journal, careful.node.slots.journal = Journal(), Journal()
    for slots in (quick.node.slots, careful.node.slots) if stored_bytes_max else ():
        slots.values = ValueStore(slots, stored_bytes_max, SALT_BYTES)
    for draft, commits, now_us in drafts_of(steps, configuration):
        for shard in quick.node.slots.shards + careful.node.slots.shards:
            shard.sum = b"a sum of what was there"
        replies = [quick.node.handle(draft.prepare(), now_us)]
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(admission, "has_spare_room", lambda *_: False)
            patch.setattr(admission, "plain_size_max", lambda *_: -1)
            patch.setattr(careful.node.slots, "add_promise", partial(add_promise_by_the_rules, careful.node))
            replies.append(careful.node.handle(draft.prepare(), now_us))
        assert replies[0] == replies[1]
        if commits is not None:
            replies = [quick.node.handle(commit_of(draft, commits), now_us)]
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(bulk, "may_store_all", lambda *_: False)
                patch.setattr(Slots, "store_plain", Slots._store_any)
                replies.append(careful.node.handle(commit_of(draft, commits), now_us))
            assert replies[0] == replies[1]
        for a, b in zip(quick.node.slots.promises, careful.node.slots.promises, strict=True):
            assert a.header == b.header
        assert quick.node.slots.memory.bytes_used == careful.node.slots.memory.bytes_used
        assert quick.node.slots.memory.promises_bytes == careful.node.slots.memory.promises_bytes
        assert state_of(quick) == state_of(careful)
        for stored in () if stored_bytes_max else quick.node.slots.current.values():
            assert quick.node.slots.cost_of(stored) == admission.cost_of(parse_header(stored.header))
        for _, stored in (*quick.node.slots, *careful.node.slots):
            stored.row = 1  # Storage has the value now, so it may leave memory.
        quick.node.slots.journal.clear()
        careful.node.slots.journal.clear()


def test_most_of_a_batch_that_is_granted_takes_the_fast_path() -> None:
    """An ordinary prepare takes the fast path. Otherwise the test above would compare nothing."""
    node = Alone(CONFIGURATION)
    draft = node.draft()
    for i in range(100):
        draft.put(f"key {i}", b"value")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(admission, "admits", lambda *_: pytest.fail("the rules were applied to a single header"))
        assert node.prepare(draft).bitmap == b"\xff" * 12 + b"\x0f"


@pytest.mark.parametrize("has_disk", [False, True])
def test_most_of_a_batch_that_is_stored_takes_the_fast_path(has_disk: bool) -> None:
    """An ordinary commit takes the fast path too."""
    node = Alone(CONFIGURATION)
    if has_disk:
        node.node.leave_values_to_storage()
    for nonce in range(2):
        draft = node.draft(nonce=nonce)
        for i in range(100):
            draft.put(f"key {i}", b"value", at_us=START_US + nonce)
        node.prepare(draft)
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(
                "quorumcache.core.node.handlers.commit.store", lambda *_: pytest.fail("an entry was stored by itself")
            )
            assert node.commit(draft) == ["OK"] * 100


def test_the_fast_path_checks_a_header_against_the_floor_that_its_eviction_raised() -> None:
    """Prepare rule 5 holds on the fast path too: if making room raises the floor, the header is checked against it."""
    configuration = configuration_of(shards=1)
    node = Alone(configuration, limits=NodeLimits(bytes_max=1500))
    old = Draft(configuration).put("old", at_us=START_US + S)
    assert node.grants(old)
    assert node.commit(old) == ["OK"]
    node.now_us = START_US + 10 * S
    late = Draft(configuration, nonce=1).put("new", at_us=START_US + S - 1)
    assert node.node.slots.floors.max_us < START_US
    refusal = node.refusal(late)
    assert node.node.slots.evictor.evicted_count == 1, "nothing was evicted, so this test shows nothing"
    assert (refusal.code, refusal.time_us) == (m.BELOW_FLOOR, START_US + S)


@pytest.mark.parametrize("quota_bytes", [0, 300_000])
def test_a_full_node_makes_room_for_a_whole_batch(quota_bytes: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """It stays within its limit, even if a victim is among the written keys, and evicts no more than it needs."""
    first = configuration_of(shards=2)
    configuration = replace(first, namespaces=(replace(first.namespaces[0], quota_bytes=quota_bytes),))
    node = Alone(configuration, limits=NodeLimits(bytes_max=300_000 + quota_bytes))
    slots = node.node.slots
    for number in range(130):
        node.now_us += S
        draft = Draft(configuration)
        for each in range(3):
            draft.put(f"{number}.{each}", at_us=node.now_us)
        if number > 115:
            draft.put(slot_parts(list(slots.current)[1])[1].decode(), at_us=node.now_us)
        node.prepare(draft)
        with monkeypatch.context() as patch:
            if number <= 115:
                patch.setattr("quorumcache.core.node.handlers.commit.store", lambda *_: pytest.fail("stored by itself"))
            assert set(node.commit(draft)) == {"OK"}
        assert (297_000 if slots.evictor.evicted_count else 0) < slots.memory.bytes_used <= 300_000
        assert slots.evictor.evicted_count or number < 110
    check_state(node.node)
