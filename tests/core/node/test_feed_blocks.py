"""Watches share their search of a node's feed."""

import random

from quorumcache.core.model import HASH_BYTES, PUT, STAMP_BYTES, encode_header, slot_of
from quorumcache.core.node.store import feed as feeds


def test_sorted_blocks_give_all_matches_in_order_and_few_others(monkeypatch):
    monkeypatch.setattr(feeds, "BLOCK_HEADERS", 4)
    monkeypatch.setattr(feeds, "KEPT_MAX", 50)
    draw = random.Random(1)
    feed = feeds.Feed()
    keys, headers = [], []
    for _ in range(500):
        keys.append(bytes(draw.choices(b"ab\xff", k=draw.randint(1, 3))))
        headers.append(encode_header(slot_of(b"n", keys[-1]), bytes(STAMP_BYTES), PUT, bytes(HASH_BYTES), 0, 0))
        feed.note(headers[-1])
        after, end = sorted(draw.randint(feed.tail, feed.head) for _ in "ab")
        prefix = draw.choice(keys)[: draw.randrange(4)]
        found = list(feed.candidates(b"\1n" + prefix, after, end))
        expected = [(at, headers[at]) for at in range(after, end) if keys[at].startswith(prefix)]
        assert [each for each in found if keys[each[0]].startswith(prefix)] == expected
        assert len(found) <= len(expected) + 6
        assert len(feed._blocks) <= 50 // 4
