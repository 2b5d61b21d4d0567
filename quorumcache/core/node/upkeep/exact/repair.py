"""Extends the background comparison between nodes (*anti-entropy*) to keys that are written by compare-and-set.

Copying the newer entry is not enough for these keys, because nodes soon forget deletions. A node should forget a
deletion only after its peers have seen it. So this module follows the rounds of `AntiEntropy`, and records up to which
time each peer has the same entries. If only one of two nodes has an old entry, the module passes its key to `Disputes`.
It also pings all peers, so that the node notices a network partition (§17, obsolete entries).
"""

from collections.abc import Callable
from itertools import batched

from quorumcache.core import messages as m
from quorumcache.core.model import header_slot
from quorumcache.core.node.handlers.exact.fences import of_shards
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.exact.instances import Instances
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.quorum import reached_by


class ExactRepair:
    """Sends its requests with `send`. `shards` has, for each peer, the shards that both serve."""

    def __init__(
        self,
        node: Node,
        instances: Instances,
        shards: dict[int, list[int]],
        new_id: Callable[[], int],
        send: Callable[[int, m.Request], None],
    ) -> None:
        #: When `advance` sends the next pings.
        self.ping_us = 0
        self._node = node
        self._instances = instances
        self._shards = shards
        self._new_id = new_id
        self._send = send
        groups = {group.id: group.members for group in node.configuration.shard_groups}
        self._groups = [members for members in groups.values() if node.index in members]
        self._heard_us: dict[int, int] = {}  # by peer
        self._asked: dict[int, dict[int, list[int]]] = {peer: {} for peer in shards}  # peer -> request id -> shards
        self._fences_us: dict[int, dict[int, int]] = {peer: {} for peer in shards}  # peer -> shard -> fence
        self._named_us: dict[int, int] = {}  # by peer: when it last named its fences
        self._incarnations: dict[int, bytes] = {}  # by peer: the start of it that named the fences
        #: For each peer, the shards that its last round has compared. They count once it answers in that incarnation.
        self._compared: dict[int, list[int]] = {}
        self._peer = -1
        self._round_us = 0
        #: For the present round, by shard: the lower of the peer's fence and this node's own.
        self._round_fences_us: dict[int, int] = {}
        #: For each shard that is being listed, the exact slots in which both nodes have an entry.
        self._shared: dict[int, set[bytes]] = {}
        self._last_doubtful = b""

    def advance(self, now_us: int) -> None:
        """Send the pings that are due."""
        if not self.ping_us:
            self._instances.isolation.contact(now_us)
            for peer in self._shards:
                self._ask_for_fences(peer)
        if now_us >= self.ping_us:
            self.ping_us = now_us + self._node.configuration.op_time_us // 2
            ping = m.Ping(self._new_id(), self._node.configuration.digest)
            for peer in self._shards:
                self._send(peer, ping)

    def _ask_for_fences(self, peer: int) -> None:
        numbers = self._shards[peer]
        asked = self._asked[peer]
        asked.clear()
        for some in batched(numbers, m.FENCES_MAX):
            request = m.Fences(self._new_id(), self._node.configuration.digest, list(some), [])
            asked[request.id] = request.shards
            self._send(peer, request)

    def receive(self, peer: int, reply: m.Reply, now_us: int) -> None:
        """Take a reply if it is for this object."""
        if isinstance(reply, m.Pong):
            self._heard_us[peer] = now_us
            needed = self._node.configuration.q - 1
            heard_us = self._heard_us
            times_us = [reached_by(needed, (heard_us.get(each, 0) for each in group)) for group in self._groups]
            self._instances.isolation.contact(min(times_us))
        elif isinstance(reply, m.FencesReply) and (numbers := self._asked.get(peer, {}).pop(reply.id, None)):
            self._take_fences(peer, numbers, reply, now_us)

    def _take_fences(self, peer: int, numbers: list[int], reply: m.FencesReply, now_us: int) -> None:
        compared = self._compared.pop(peer, ())
        if self._incarnations.get(peer, reply.incarnation) != reply.incarnation:
            # The peer may have shown its keys after it lost them. Its fences did not cover those slots.
            self._fences_us[peer], compared = {}, ()
        for number in compared:
            self._instances.comparisons.confirm(number, peer)
            self._instances.agreement.confirm(number, peer)
        self._named_us[peer] = now_us
        self._incarnations[peer] = reply.incarnation
        self._fences_us[peer].update(zip(numbers, reply.shards, strict=False))

    # --- the steps of a round ---

    def begin_round(self, peer: int, now_us: int) -> None:
        """Begin to compare with `peer`, and ask the group again about doubtful slots."""
        self._peer, self._compared[peer], self._round_us = peer, [], now_us
        self._asked[peer].clear()  # Fences count only if they arrive before the round, or are asked for after it.
        self._shared.clear()
        named_us = self._fences_us[peer]
        own_us = of_shards(self._node, self._instances, list(named_us), now_us)
        self._round_fences_us = dict(zip(named_us, map(min, named_us.values(), own_us, strict=False), strict=True))
        # If not all slots can wait at once, the next round continues after the last one that could.
        for slot in sorted(self._instances.doubtful, key=lambda slot: (slot <= self._last_doubtful, slot)):
            if not self._node.suspects.add("dispute", slot):
                break
            self._last_doubtful = slot

    def end_round(self, next_peer: int, *, is_complete: bool) -> None:
        """Ask this round's peer to confirm the comparisons, and `next_peer` for the fences of its round."""
        if not is_complete:
            del self._compared[self._peer]
        for peer in dict.fromkeys((self._peer, next_peer)):
            self._ask_for_fences(peer)

    def _begin_shard(self, shard: int) -> None:
        instances = self._instances
        peer = self._peer
        instances.comparisons.begin(shard, peer, self._round_fences_us.get(shard, 0))
        until_us = 0  # A silent peer may have lost the entries that this node has missed.
        if self._fences_us[peer].get(shard):
            # Later writes may still have been on their way.
            until_us = self._named_us[peer] - instances.life_us - 2 * self._node.configuration.max_skew_us
        instances.agreement.begin(shard, peer, until_us)

    def equal(self, shard: int) -> None:
        """Note that the peer has the same checksum for `shard`."""
        self._begin_shard(shard)
        self._compared[self._peer].append(shard)

    def listed(self, request: m.ShardList, reply: m.ShardListReply) -> None:
        """Take a well-formed page of the peer's keys."""
        instances = self._instances
        current = self._node.slots.current
        number = request.shard
        if not request.after:
            self._begin_shard(number)
            self._shared[number] = set()
        shared = self._shared[number]
        for item in reply.items:
            if not instances.of(item.slot):
                continue
            if (stored := current.get(item.slot)) is not None:
                shared.add(item.slot)
                # The lock may keep it out.
                if not stored.time_us < item.time_us < instances.get(item.slot).open_from_us:
                    self._compare(number, stored, item.time_us)
                if stored.time_us <= instances.ended_us(item.slot, self._round_us):
                    self._node.suspects.add("dispute", item.slot, self._peer)
                continue
            instances.comparisons.only_at_peer(number, self._peer, item.slot)
            if item.time_us > instances.floor_in(item.slot):
                self._differ(number, item.slot, item.time_us)
            elif not instances.is_silent(item.slot):
                self._node.suspects.add("dispute", item.slot, self._peer)
        if reply.more and reply.items:
            return
        del self._shared[number]
        self._compared[self._peer].append(number)
        old_us = self._round_us - instances.gap_us - instances.life_us
        for slot in self._node.slots.shards[number].slots if self._fences_us[self._peer].get(number) else ():
            if slot not in shared and instances.of(slot) and current[slot].time_us <= old_us:
                self._node.suspects.add("dispute", slot, self._peer)

    def _compare(self, shard: int, stored: StoredEntry, listed_us: int) -> None:
        """End the agreement before the peer's later entry, or before a deletion or expiry that the peer has missed."""
        peer_lacks_end = listed_us < stored.time_us and self._node.slots.reaper.will_reap(stored.header)
        if listed_us > stored.time_us or peer_lacks_end:
            self._differ(shard, header_slot(stored.header), max(listed_us, stored.time_us))

    def _differ(self, shard: int, slot: bytes, time_us: int) -> None:
        is_at_quota = self._instances.is_at_quota(self._node.slots.memory.pool_of(slot), self._round_us)
        self._instances.agreement.differ(shard, self._peer, time_us, is_at_quota=is_at_quota)
