"""Random batches of writes, and a node's state in a form that can be compared."""

from typing import Any

from hypothesis import strategies as st

from quorumcache.core import messages as m
from quorumcache.core.config.model import Configuration
from quorumcache.core.config.parts import NamespaceInfo, RightInfo
from quorumcache.core.config.rights import WRITE
from quorumcache.core.model import DELETE, PUT, slot_of
from quorumcache.core.node.state import NodeLimits
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.node.store.memory import PROMISE_BYTES_MAX
from tests.support.batches import Alone, Draft
from tests.support.cluster import START_US, configuration_of

S = 1_000_000
Commits = tuple[list[int], bool] | None
Step = tuple[str, list[dict[str, Any]], Commits, int]
CONFIGURATION = configuration_of(
    namespaces=(
        NamespaceInfo("test"),
        NamespaceInfo("small", value_bytes_max=4),
        NamespaceInfo("short", ttl_s_max=10),
        NamespaceInfo("others", writers=("w2",)),
        NamespaceInfo("puts", writers=()),
        NamespaceInfo("led", mode="primary"),
        NamespaceInfo("map", "map"),
    ),
    writers=("w1", "w2"),
    rights=(RightInfo(("w1",), "puts", (WRITE,), ""),),
)
#: The first limits have room for every batch. The others are too small for the largest entries, or fill up during a
#: test.
LIMITS = (
    NodeLimits(),
    NodeLimits(bytes_max=2500),
    NodeLimits(promises_max=5),
    NodeLimits(promises_bytes_max=PROMISE_BYTES_MAX + 3000),
    NodeLimits(bytes_max=(1 << 20) + 15_000),
)
headers = st.fixed_dictionaries(
    {
        "namespace": st.sampled_from(b"test test small short others puts led map nowhere".split()),
        "key": st.sampled_from([b"a", b"b", b"c" * 9, b"\0\0", b"d\0\0"]),
        "field": st.sampled_from([b"", b"", b"", b"f", b"\0\0"]),
        "value": st.sampled_from([b"", b"1234", b"12345", bytes(2000)]),
        "kind": st.sampled_from([PUT, PUT, PUT, DELETE]),
        "metadata": st.sampled_from([b"", b"", b"", bytes(48)]),
        "expires_at_us": st.sampled_from([0, START_US + S, START_US + 100 * S]),
        "at_us": st.integers(-4, 2).map(lambda s: START_US + s * S),
    }
)
#: Headers that nodes usually grant, so they reach the fast paths. Nodes refuse most of those that `headers` draws.
ordinary_headers = headers.map(lambda h: h | {"namespace": b"test", "field": b"", "metadata": b""})
#: The positions of the items that are committed, and whether one of their values does not match its header. An empty
#: list commits all items. None means that there is no commit.
commits = st.one_of(
    st.just(None),
    st.just(([], False)),
    st.tuples(st.lists(st.integers(0, 7), min_size=1, max_size=9), st.booleans()),
)
batches = st.lists(
    st.tuples(
        st.sampled_from(["w1", "w2", "w3"]),
        st.lists(headers | ordinary_headers, min_size=1, max_size=8),
        commits,
        # After the longer times, entries and promises are old enough to be dropped.
        st.sampled_from([0, 0, 3, 8]).map(lambda s: s * S),
    ),
    min_size=1,
    max_size=5,
)


def drafts_of(steps: list[Step], configuration: Configuration = CONFIGURATION) -> list[tuple[Draft, Commits, int]]:
    found = []
    now_us = START_US
    for number, (writer, wanted, commits, later_us) in enumerate(steps):
        now_us += later_us
        by_slot: dict[bytes, dict[str, Any]] = {}
        for header in wanted:
            slot = slot_of(header["namespace"], header["key"], header["field"])
            by_slot.setdefault(slot, header)
        draft = Draft(configuration, writer, nonce=number % 3)
        for slot, header in by_slot.items():
            what = {k: v for k, v in header.items() if k in ("value", "kind", "metadata", "expires_at_us", "at_us")}
            what["at_us"] += now_us - START_US
            if what["kind"] == DELETE:
                what |= {"value": b"", "expires_at_us": 0}
            draft.put(slot_bytes=slot, **what)
        found.append((draft, commits, now_us))
    return found


def commit_of(draft: Draft, commits: tuple[list[int], bool]) -> m.Commit:
    """Return the commit of the batch with the wanted items."""
    commit = draft.commit()
    wanted, spoils = commits
    items = commit.bundles[0].items
    if wanted:
        items = [items[i % len(items)] for i in wanted]
    if spoils:
        items[len(items) // 2] = m.Item(
            items[len(items) // 2].position, items[len(items) // 2].header, bytes(16) + b"x"
        )
    commit.bundles[0].items = items
    return commit


def state_of(alone: Alone) -> list[Any]:
    """Return all state that a commit changes.

    This includes the order of entries, each shard's checksum and floor, the feed of changes for watches, and the keys
    that are reaped or evicted next.
    """
    slots = alone.node.slots
    journal = slots.journal or Journal()
    return [
        {slot: held and held.digest for slot, held in journal.entries.items()},
        {slot: [p.header for p in here] for slot, here in journal.promises.items()},
        [batch.certificate for batch in journal.released],
        [(slot, held.digest, held.salted, held.batch.stored_count) for slot, held in slots.current.items()],
        [(shard.floor_us, shard.sum, list(shard.slots)) for shard in slots.shards],
        slots.feed.since(slots.feed.tail),
        (slots.feed.head, slots.evictor.evicted_count, slots.floors.max_us),
        sorted(slots.reaper._plans),
        slots.values and (slots.values.stored_bytes, [[held.digest for held in hot] for hot in slots.values._hot]),
        [(place.key, place.uses, place.cost) for place in slots.memory.places.values()],
        {slot: [p.header.digest for p in here] for slot, here in slots.open.items()},
    ]
