"""The index of a shard behaves like a set, and finds exactly the slots with a prefix."""

import random

from quorumcache.core.model import slot_of
from quorumcache.core.node.store.index import SlotIndex


def test_the_index_agrees_with_a_set() -> None:
    draw, index, model = random.Random(1), SlotIndex(), set[bytes]()
    for _ in range(2000):
        namespace, key = draw.choice([b"a", b"b", b"ab"]), bytes(draw.choices(b"\0a\xff", k=draw.randint(1, 4)))
        slot = slot_of(namespace, key)
        assert (slot in index) == (slot in model)
        (index.remove if slot in model else index.add)(slot)
        model ^= {slot}
        head, prefix = slot[: 1 + len(namespace)], key[: draw.randint(0, 4)]
        matching = [each for each in model if each.startswith(head) and each.startswith(prefix, len(head) + 2)]
        assert sorted(index.starting_with(head, prefix)) == sorted(matching)
        assert (len(index), set(index)) == (len(model), model)
