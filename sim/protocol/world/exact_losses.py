"""Knows which exact keys a run may have lost, and when (§17, "How often `add` can succeed")."""

from collections.abc import Iterator
from typing import NamedTuple

from quorumcache.core.config import Configuration
from quorumcache.core.model import TIME_US_MAX
from sim.protocol.world.nodes import NodeProcess


class _Lack(NamedTuple):
    """The shards and single slots in which one node lacks its votes, locks and entries."""

    shards: frozenset[int]
    slots: frozenset[bytes]


class _Moment(NamedTuple):
    at_us: int
    configuration: Configuration
    lacks: list[_Lack]
    #: A slot is affected if this many nodes lack it.
    count_min: int
    is_accepted: bool


class ExactLosses:
    """The moments at which too many nodes lacked their state, or at which administrators accepted a loss."""

    def __init__(self) -> None:
        self._moments: list[_Moment] = []
        self._forfeited_us: dict[bytes, int] = {}
        #: By shard or single slot: until when a correct node has lacked its state.
        self._lacked_us: dict[int | bytes, int] = {}
        #: By shard: until when a correct member had lost its state while f other members were Byzantine.
        self._lost_beside_liars_us: dict[int, int] = {}

    def note_lacks(self, nodes: list[NodeProcess], configuration: Configuration, until_us: int) -> None:
        """Note what correct nodes lack at present. The next call has to come by `until_us`."""
        for node in nodes:
            if node.lacks_exact_state and not node.is_byzantine:
                lack = _lack_of(node, [configuration])
                self._lacked_us.update(dict.fromkeys(lack.shards | lack.slots, until_us))
                lost = lack.shards if node.wiped else lack.shards & node.node.slots.instances.lost
                beyond_f = (shard for shard in lost if _liars_count(nodes, configuration, shard) >= configuration.f)
                self._lost_beside_liars_us.update(dict.fromkeys(beyond_f, until_us))

    def was_lost_beside_liars(self, shard: int, since_us: int) -> bool:
        """Return whether f liars and a member without its state were in the shard's group at `since_us` or later."""
        return self._lost_beside_liars_us.get(shard, -1) >= since_us

    def was_lacked(self, slot: bytes, shard: int, since_us: int) -> bool:
        """Return whether a correct member lacked its state in `slot` at `since_us` or later."""
        return max(self._lacked_us.get(slot, -1), self._lacked_us.get(shard, -1)) >= since_us

    def count(self, nodes: list[NodeProcess], chain: list[Configuration], now_us: int, *, is_accepted: bool) -> None:
        """Call this when a node restarts, and when a loss is accepted."""
        lacks = [_lack_of(node, chain) for node in nodes if node.lacks_exact_state and not node.is_byzantine]
        # One node without its state loses nothing even beside f liars, except in the case of `forfeit`.
        count_min = 1 if is_accepted else max(2, min(x.f for x in chain) + 1 - sum(x.is_byzantine for x in nodes))
        if len(lacks) >= count_min:
            self._moments.append(_Moment(now_us, chain[-1], lacks, count_min, is_accepted))

    def forfeit(self, slot: bytes, now_us: int) -> None:
        """Note a slot of `ExactHistory.forfeited`."""
        self._forfeited_us.setdefault(slot, now_us)

    @property
    def earliest_us(self) -> int:
        """When the run could first lose any exact key, or TIME_US_MAX."""
        return min([TIME_US_MAX, *(each.at_us for each in self._moments), *self._forfeited_us.values()])

    def first_us(self, slot: bytes) -> int:
        """Return when the run could first lose an entry of `slot`, or TIME_US_MAX."""
        return min([self._forfeited_us.get(slot, TIME_US_MAX), *(each.at_us for each in self._moments_of(slot))])

    def affects(self, slot: bytes, since_us: int = 0) -> bool:
        """Return whether the run may have lost an entry of `slot` that was decided at `since_us` or later."""
        return slot in self._forfeited_us or any(each.at_us >= since_us for each in self._moments_of(slot))

    def is_accepted(self, slot: bytes) -> bool:
        """Return whether an accepted loss may have brought back an old entry of `slot`."""
        return any(each.is_accepted for each in self._moments_of(slot))

    def _moments_of(self, slot: bytes) -> Iterator[_Moment]:
        for moment in self._moments:
            shard = moment.configuration.shard_of(slot)
            if sum(shard in lack.shards or slot in lack.slots for lack in moment.lacks) >= moment.count_min:
                yield moment


def _liars_count(nodes: list[NodeProcess], configuration: Configuration, shard: int) -> int:
    keys = {configuration.nodes[index].key for index in configuration.shard_groups[shard].members}
    return sum(node.is_byzantine and node.key.public in keys for node in nodes)


def _lack_of(node: NodeProcess, chain: list[Configuration]) -> _Lack:
    """Count the shards that the node has left too, because its successors may still need its reports."""
    served = frozenset(
        number
        for configuration in chain
        if (info := configuration.node_by_key(node.key.public)) is not None
        for number, group in enumerate(configuration.shard_groups)
        if info.index in group.members
    )
    instances = node.node.slots.instances
    if node.wiped or not instances.prefixes:
        return _Lack(served, frozenset())
    return _Lack(served & instances.silent, frozenset(instances.doubtful))
