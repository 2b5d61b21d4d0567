"""The paged map and list behave like a dict and a list, touch few pages, and refuse damaged bytes."""

import random
from bisect import bisect_left
from typing import Any

import pytest
from msgspec.msgpack import encode

from quorumcache.redis_store.errors import ErrorReply
from quorumcache.redis_store.structures import tree
from quorumcache.redis_store.structures.tree import ITEM_BYTES_MAX, ITEM_KEY_BYTES_MAX, PagedList, PagedMap
from tests.redis_store.structures.pages import MemoryPages


@pytest.fixture
def small_pages(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tree, "PAGE_BYTES", 80)
    monkeypatch.setattr(tree, "TOP_BYTES", 53)
    monkeypatch.setattr(tree, "EDITS_MAX", 30)


@pytest.mark.parametrize("seed", range(4))
def test_a_map_behaves_like_a_sorted_dict_and_leaks_no_page(small_pages: None, seed: int) -> None:
    draw, pages = random.Random(seed), MemoryPages(moving=seed % 2 == 1)
    paged, twin = PagedMap(pages), {}
    for step in range(1200):
        key = b"x" * draw.choice((0, 0, 0, 90)) + b"%d" % draw.randrange(200)
        start = draw.randrange(len(twin) + 2)
        stop = start + draw.randrange(30)
        if draw.random() < 0.02:
            paged.delete_range(start, stop)
            for gone in sorted(twin)[start:stop]:
                del twin[gone]
        elif draw.random() < (0.8 if step < 600 else 0.1):
            value = draw.randbytes(draw.choice((0, 3, 3, 100)))
            assert paged.put(key, value) == twin.get(key)
            twin[key] = value
        else:
            assert paged.pop(key) == twin.pop(key, None)
        if draw.random() < 0.3:
            body = paged.save()
            paged = draw.choice((paged, PagedMap(pages, body)))
        assert (len(paged), paged.get(key), paged.rank(key)) == (
            len(twin),
            twin.get(key),
            bisect_left(sorted(twin), key),
        )
        assert paged.items(start, stop) == sorted(twin.items())[start:stop]
    paged.delete_range(0, len(paged))
    assert (paged.save(), pages.stored) == (b"", {})


@pytest.mark.parametrize("seed", range(4))
def test_a_list_behaves_like_a_list_and_leaks_no_page(small_pages: None, seed: int) -> None:
    draw, pages = random.Random(seed), MemoryPages(moving=seed % 2 == 1)
    paged, twin = PagedList(pages), []
    for _ in range(300):
        at = draw.choice((0, len(twin), draw.randint(0, len(twin))))
        values = [draw.randbytes(draw.choice((0, 2, 2, 100))) for _ in range(draw.choice((1, 1, 30)))]
        if draw.random() < 0.4:
            paged.insert(at, values)
            twin[at:at] = values
        elif at < len(twin) and draw.random() < 0.3:
            paged.replace(at, values[0])
            twin[at] = values[0]
        else:
            paged.delete_range(at, at + len(values))
            del twin[at : at + len(values)]
        if draw.random() < 0.5:
            paged = PagedList(pages, paged.save())
        assert [value for _, value in paged.scan(at, at + 40, reverse=True)] == twin[at : at + 40][::-1]
    assert paged.values() == [value for _, value in paged.scan()] == twin
    paged.insert(0, [b"last"])
    paged.delete_range(1, len(paged))
    assert PagedList(pages, paged.save()).values() == [b"last"]
    assert not pages.stored


@pytest.mark.parametrize("seed", range(4))
def test_a_tree_that_reuses_decoded_nodes_does_the_same_as_a_fresh_one(small_pages: None, seed: int) -> None:
    """Some commands only read, and some fail before they save. Their changes must not reach the next command."""
    draw, body = random.Random(seed), b""
    fresh, reusing = MemoryPages(moving=True), MemoryPages(moving=True, reusing=True)
    for _ in range(600):
        key, value, way = b"%d" % draw.randrange(150), draw.randbytes(draw.choice((3, 30))), draw.randrange(6)
        trees = [PagedMap(pages, body) for pages in (fresh, reusing)]
        assert trees[0].items() == trees[1].items()
        if way < 4:  # Ways 0 to 2 save the change, and way 3 drops it.
            assert len({each.put(key, value) for each in trees}) == 1
        elif way == 4:
            assert len({each.pop(key) for each in trees}) == 1
        if way != 3:
            (body,) = {each.save() for each in trees}
            assert fresh.stored == reusing.stored


def test_a_large_list_is_read_a_level_at_a_time_and_few_pushes_write_pages() -> None:
    pages = MemoryPages()
    paged = PagedList(pages)
    paged.insert(0, [b"%20d" % number for number in range(100_000)])
    body = paged.save()
    assert len(PagedList(pages, body).values()) == 100_000
    assert pages.round_trips == 2
    pages.reset_counts()
    for _ in range(200):
        paged = PagedList(pages, body)
        paged.insert(0, [b"first"])
        body = paged.save()
    assert len(pages.loaded) == 2
    assert 0 < pages.writes < 10
    assert sorted(PagedList(pages, body).page_numbers()) == sorted(pages.stored)


def test_the_largest_items_fit_pages_of_one_mib_and_larger_ones_are_refused() -> None:
    pages = MemoryPages()
    paged = PagedMap(pages)
    for last in range(5):
        paged.put(bytes(ITEM_KEY_BYTES_MAX - 1) + bytes([last]), bytes(ITEM_BYTES_MAX - ITEM_KEY_BYTES_MAX))
        assert len(paged.save()) < tree.TOP_BYTES
        assert max(map(len, pages.stored.values())) < (1 << 20) - 512
    with pytest.raises(ErrorReply, match="at most 511 KiB"):
        paged.put(bytes(ITEM_KEY_BYTES_MAX + 1))
    with pytest.raises(ErrorReply, match="at most 1,023 KiB"):
        paged.put(b"k", bytes(ITEM_BYTES_MAX))


LEAF = [0, [b"a"], [b"1"], [], []]
LIES = {
    "no node": ("text", LEAF),
    "a key without a value": ([0, [b"a"], [], [], []], LEAF),
    "keys out of order": ([0, [b"b", b"a"], [b"", b""], [], []], LEAF),
    "a branch without children": ([1, [], [], [], []], LEAF),
    "a missing page": ([1, [], [], [2], [1]], LEAF),
    "a wrong count": ([1, [], [], [1], [2]], LEAF),
    "a huge count": ([1, [], [], [1], [1 << 60]], LEAF),
    "a wrong height": ([2, [], [], [1], [1]], LEAF),
    "a page with two parents": ([1, [b"b"], [], [1, 1], [1, 1]], LEAF),
    "a circle": ([2, [], [], [1], [1]], [1, [], [], [1], [1]]),
}


@pytest.mark.parametrize(("top", "page"), LIES.values(), ids=LIES)
def test_bytes_of_a_lying_writer_give_a_clear_error(top: Any, page: Any) -> None:
    pages = MemoryPages()
    pages.stored[1] = encode(page)
    with pytest.raises(ErrorReply, match="damaged"):
        PagedMap(pages, encode((top, {}))).items()


@pytest.mark.parametrize("edits", [{1: [[5, 0]]}, {1: [[0, -1]]}, {2: [[0, 0, [], [b"v"]]]}, {2: [[0, -1]]}])
def test_edits_of_a_lying_writer_give_a_clear_error(edits: Any) -> None:
    pages = MemoryPages()
    pages.stored = {1: encode([1, [], [], [2], [1]]), 2: encode(LEAF)}
    top = [2, [], [], [1], [1]]
    assert PagedMap(pages, encode((top, {}))).items() == [(b"a", b"1")]
    with pytest.raises(ErrorReply, match="damaged"):
        PagedMap(pages, encode((top, edits))).items()
