"""Compares a node with a simple model of §3, which has no caches, no shortcuts and one shard."""

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, invariant, rule

from quorumcache.core import messages as m
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.reap_queue import ReapQueue
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.wire.keys import verify
from tests.support import craft
from tests.support.cluster import START_US, configuration_of, key_of, slot

S = 1_000_000
KEYS = ("a", "b")
CONFIGURATION = configuration_of(shards=1, revoked=("w3",))
#: All headers that may occur. There are few, so that they often conflict.
HEADERS = [
    craft.craft(key, START_US + offset, value, writer=writer, nonce=client)
    for key in KEYS
    for writer in ("w1", "w2", "w3")
    for offset, value, client in (
        (0, b"x", 0),
        (0, b"y", 0),
        (1, b"x", 1),
        (S, b"x", 2),
        (2 * S, b"x", 3),
        (4 * S, b"x", 4),
        (9 * S, None, 0),
    )
]
ENTRIES = {c.digest: craft.entry(CONFIGURATION, c) for c in HEADERS}
PREPARES = {c.digest: craft.prepare(CONFIGURATION, [c]) for c in HEADERS}
CERTIFIABLE = st.sampled_from([c for c in HEADERS if c.salted[16:] != b"y"])


def key(crafted: craft.Crafted) -> str:
    return next(k for k in KEYS if slot(k) == crafted.raw[95:-2])


class NodeAgainstModel(RuleBasedStateMachine):
    """Prepares, commits, evictions and time in any order. After each step, the node and the model hold the same."""

    @initialize(recovering=st.booleans())
    def begin(self, recovering: bool) -> None:
        verifier = Verifier(verify, [CONFIGURATION])
        started_us = START_US if recovering else None
        self.node = Node(CONFIGURATION, 0, key_of("node 0").sign, verifier, started_us=started_us)
        self.now_us = START_US
        # A dropped promise raises only the first of these (§7).
        self.floor_us = self.plain_floor_us = START_US + 2 * S if recovering else 0
        self.recovering = recovering
        self.current: dict[str, craft.Crafted] = {}
        self.promises: list[tuple[craft.Crafted, int]] = []  # In the order in which they were made.

    def open(self, k: str) -> list[craft.Crafted]:
        return [c for c, _ in self.promises if key(c) == k]

    @rule(crafted=st.sampled_from(HEADERS))
    def prepare(self, crafted: craft.Crafted) -> None:
        reply = self.node.handle(PREPARES[crafted.digest], self.now_us)
        assert isinstance(reply, m.PrepareReply)
        answer = 0 if reply.bitmap == b"\x01" else reply.refusals[0].code
        assert answer == self.prepared(crafted)

    def prepared(self, crafted: craft.Crafted) -> int:
        """Apply prepare rules 1 to 8 to the model (§3), and return the expected code."""
        k = key(crafted)
        stored = self.current.get(k)
        if crafted.writer == "w3":
            return m.DENIED
        if stored is not None and crafted.stamp <= stored.stamp:
            return 0 if crafted.digest == stored.digest else m.STALE
        for other in self.open(k):
            if other.stamp == crafted.stamp:
                return 0 if other.digest == crafted.digest else m.EQUIVOCATION
        if any(other.stamp > crafted.stamp and other.stamp[8:] == crafted.stamp[8:] for other in self.open(k)):
            return m.BELOW_FLOOR
        if crafted.time_us <= self.floor_us:
            return m.BELOW_FLOOR
        if crafted.time_us > self.now_us + S:
            return m.AHEAD
        own = [(c, at_us) for c, at_us in self.promises if key(c) == k and c.writer == crafted.writer]
        if len(own) >= 4:
            earlier = [pair for pair in own if pair[0].stamp[8:] == crafted.stamp[8:]]
            if earlier:
                self.promises.remove(min(earlier, key=lambda pair: pair[0].stamp))
                return self.prepared(crafted)
            oldest = min(own, key=lambda pair: pair[1])
            if oldest[1] + 7 * S >= self.now_us:
                return m.BUSY
            self.promises.remove(oldest)
            self.floor_us = max(self.floor_us, oldest[0].time_us)
            return self.prepared(crafted)
        self.promises.append((crafted, self.now_us))
        return 0

    @rule(crafted=CERTIFIABLE)
    def commit(self, crafted: craft.Crafted) -> None:
        reply = self.node.handle(craft.commit(CONFIGURATION, ENTRIES[crafted.digest]), self.now_us)
        assert isinstance(reply, m.CommitReply)
        assert reply.codes == bytes((self.committed(crafted),))

    def committed(self, crafted: craft.Crafted) -> int:
        """Apply commit rules 1 to 5 to the model (§3), and return the expected code."""
        k = key(crafted)
        stored = self.current.get(k)
        if stored is crafted:
            return m.OK
        if crafted.writer == "w3":
            return m.REVOKED
        if stored is not None and crafted.stamp <= stored.stamp:
            return m.OK
        promised = any(c is crafted for c in self.open(k))
        evicted = stored is None and not promised and crafted.time_us <= self.plain_floor_us
        if not evicted:
            self.current[k] = crafted
        self.promises = [(c, t) for c, t in self.promises if key(c) != k or c.stamp > crafted.stamp]
        if evicted:
            return m.RECOVERING if self.recovering else m.EVICTED
        return m.OK

    @rule(k=st.sampled_from(KEYS))
    def evict(self, k: str) -> None:
        if k in self.current:
            self.node.slots.drop(slot(k))
            self.forget(k)

    @rule(by_us=st.sampled_from((1, S, 3 * S, 7 * S)))
    def wait(self, by_us: int) -> None:
        self.now_us += by_us

    @rule()
    def tick(self) -> None:
        """Drop old promises and reap tombstones (§3 and §7)."""
        self.node.tick(self.now_us)
        for crafted, at_us in list(self.promises):
            if at_us + 7 * S < self.now_us:
                self.promises.remove((crafted, at_us))
                self.floor_us = max(self.floor_us, crafted.time_us)
        for k, stored in list(self.current.items()):
            if len(stored.salted) == 16 and stored.time_us + 2 * S < self.now_us and not self.recovering:
                self.forget(k)

    def forget(self, k: str) -> None:
        self.plain_floor_us = max(self.plain_floor_us, self.current.pop(k).time_us)
        self.floor_us = max(self.floor_us, self.plain_floor_us)

    @rule()
    def recovered(self) -> None:
        self.recovering = False
        self.node.slots.shards[0].recovering = False
        # During recovery, the node postpones reaping a tombstone by 2 `max_skew`. The model has no such delay, so
        # rebuild the node's queue of tombstones without it.
        slots = self.node.slots
        slots.reaper._plans = ReapQueue()
        for each, stored in slots:
            if len(stored.salted) == 16:
                slots.reaper.schedule(each, stored, stored.time_us)

    @invariant()
    def they_hold_the_same(self) -> None:
        if not hasattr(self, "node"):
            return
        slots = self.node.slots
        assert {k: c.digest for k, c in self.current.items()} == {
            k: slots.current[slot(k)].digest for k in KEYS if slot(k) in slots.current
        }
        assert [c.digest for c, _ in self.promises] == [p.header.digest for p in slots.promises]
        assert {p.header.digest for here in slots.open.values() for p in here} == {c.digest for c, _ in self.promises}
        assert slots.shards[0].floor_us == self.floor_us


TestNodeAgainstModel = NodeAgainstModel.TestCase
TestNodeAgainstModel.settings = settings(max_examples=60, stateful_step_count=40)
