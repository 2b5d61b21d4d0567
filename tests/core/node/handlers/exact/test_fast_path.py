"""§17: The fast path for a whole exact batch gives the replies and the state that the rules give for each header."""

import random
from collections.abc import Callable, Iterator
from dataclasses import replace
from functools import partial
from typing import Any

import pytest

from quorumcache.core import messages as m
from quorumcache.core.config.parts import Limits
from quorumcache.core.messages.turns import FOR_CHANGE
from quorumcache.core.model import DELETE, Grant, header_slot
from quorumcache.core.node.handlers.exact import fast_path
from quorumcache.core.node.handlers.exact.rules import instances_of
from quorumcache.core.node.node import Node
from quorumcache.core.node.state import NodeLimits
from quorumcache.core.node.store import slots as slots_module
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.proofs.ballots import SignedTogether
from quorumcache.core.proofs.certificate import Verifier, exact_grant_string
from tests.support.cluster import START_US, key_of
from tests.support.exact import Hand, exact_configuration, lock_slot

USUAL = exact_configuration(revoked=("w3",))
LIMITED = replace(USUAL, writers=(replace(USUAL.writers[0], limits=Limits(keys_max=3)), *USUAL.writers[1:]))
SIGNATURE = bytes(64)
QUORUM = tuple(Grant(node, b"\x01", SIGNATURE) for node in range(3))
LIMITS = [NodeLimits(promises_bytes_max=12_000), NodeLimits(bytes_max=6000), NodeLimits(stored_bytes_max=900)]
KEYS = "abcdef"


def node_of(seed: int) -> Node:
    draw = random.Random(seed)
    configuration, limits = draw.choice([USUAL] * 9 + [LIMITED]), draw.choice([NodeLimits()] * 6 + LIMITS)
    verifier = Verifier(lambda *_: True, [configuration])
    node = Node(configuration, 0, lambda message: message[-32:] * 2, verifier, started_us=None, limits=limits)
    if limits.stored_bytes_max or draw.random() < 0.3:
        node.leave_values_to_storage(kept_bytes_max=50)
    return node


def hand_of(draw: random.Random, node: Node, key: str, name: str, now_us: int) -> Hand:
    stored = node.slots.current.get(lock_slot(key))
    after = stored.header if stored and draw.random() < 0.95 else b""
    at_us = now_us + draw.choice([0] * 40 + [-3000, -3000, 500, -6_000_000, 1_500_000])
    usual: dict[str, Any] = {"value": bytes(draw.randrange(100))}
    content = draw.choice([usual] * 5 + [{"value": b"", "kind": DELETE}, {"expires_at_us": now_us + 5000}])
    return Hand(node.configuration, at_us, after=after, name=name, key=key, **content)


def requests_of(draw: random.Random, node: Node, now_us: int) -> Iterator[m.Request]:
    """Yield the requests of one batch. Some are lost or repeated, and rivals come between them."""
    keys, name = draw.sample(KEYS, draw.randint(1, 3)), draw.choice(["w1"] * 20 + ["w3", "stranger"])
    hands = [hand_of(draw, node, key, name, now_us) for key in keys]
    head, headers = (1, node.configuration.digest, hands[0].group.id), [each.header for each in hands]
    leaves = SignedTogether([exact_grant_string(*head[1:], each.root, each.stamp) for each in hands]).leaves
    for request in (
        m.VoteAll(*head, headers, [], SIGNATURE),
        m.LockAll(*head, headers, [each.salted for each in hands], SIGNATURE, QUORUM),
        m.CommitAll(*head, [*map(header_slot, headers)], leaves, QUORUM),
    ):
        if draw.random() < 0.15:
            rival = hand_of(draw, node, keys[0], "w2", now_us + draw.choice([-9, 9]))
            in_turn = partial(
                m.AskTurn, *head[:2], lock_slot(keys[0]), rival.writer + bytes(4), FOR_CHANGE, now_us, 999
            )
            ways: list[Callable[[], m.Request]] = [rival.vote, rival.lock, rival.commit, in_turn]
            yield draw.choice(ways)()
        yield from [request] * draw.choice([1] * 20 + [0, 2])


def state_after(node: Node, request: m.Request, trouble: int, now_us: int) -> list[Any]:
    slots, instances, some = node.slots, instances_of(node), set(map(lock_slot, KEYS))
    journal = slots.journal = Journal()
    slots.shards[0].sum, slots.frozen = b"an outdated sum", trouble == 0
    instances.silent = {0} if trouble == 1 else set()
    instances.doubtful, instances.untouched = (some if trouble in numbers else set() for numbers in ((2,), (3, 4)))
    if trouble == 5:
        slots.floors.raise_promises(slots.shards[0], now_us)
    if trouble == 6:
        slots.reaper.batch_tombstones(now_us, 10)
    return [
        node.handle(request, now_us, key_of("w2").public if trouble == 7 else None),
        (instances.items(), instances.turns._queues, some, journal.instances),
        ({slot: stored and stored.digest for slot, stored in journal.entries.items()}, len(journal.released)),
        [(stored.entry(), stored.path, stored.batch.stored_count) for stored in slots.current.values()],
        (
            slots.shards[0].sum,
            list(slots.shards[0].slots),
            list(slots.reaper._plans),
            list(slots.tombstone_batches.waiting),
        ),
        (slots.feed.since(slots.feed.tail), slots.feed.slots_head, slots.values and slots.values.stored_bytes),
        (slots.memory.bytes_used, slots.memory.promises_bytes, slots.memory.pools[0].exact_bytes),
    ]


@pytest.mark.parametrize("count", [25, pytest.param(600, marks=pytest.mark.slow)])
def test_the_fast_path_does_what_the_rules_do(count: int, monkeypatch: pytest.MonkeyPatch) -> None:
    seen = set()

    def only_if_quick(real: Any, node: Node, *rest: Any) -> bool:
        seen.add((real, is_taken := node is quick and real(node, *rest)))
        return is_taken

    for name in ("vote", "lock", "store"):
        monkeypatch.setattr(fast_path, name, partial(only_if_quick, getattr(fast_path, name)))
    for seed in range(count):
        draw, quick, careful = random.Random(seed), node_of(seed), node_of(seed)
        for now_us in range(START_US, START_US + 12_000, 1000):
            for request in requests_of(draw, careful, now_us):
                trouble = draw.randrange(60)
                with monkeypatch.context() as patch:
                    patch.setattr(slots_module, "_differ_only_in_size", lambda *_: False)
                    expected = state_after(careful, request, trouble, now_us)
                assert state_after(quick, request, trouble, now_us) == expected, seed
    assert sum(is_taken for _, is_taken in seen) == 3
