"""Short-lived clients wear out keys of all types, while commits are held back and repeated seconds later.

The checker knows nothing of checkpoints. It follows numbered items, each added once and perhaps removed once.

Checkers `worn-keys` and `needless-checkpoints`: no item is lost, doubled or brought back, also by writes that merge
siblings. Keys at rest shrink. A liar gets at most 16 checkpoints of keys without waste.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from functools import partial
from typing import Any, Final

from quorumcache.client import Client
from quorumcache.client.collections import crowding
from quorumcache.client.collections import siblings as sibling_handles
from quorumcache.client.collections.siblings import Found
from quorumcache.core import messages as m
from quorumcache.core.client.fields import last_reads
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.model import header_slot, header_time, slot_of
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.fields import large_checkpoints
from quorumcache.core.node.upkeep import anti_entropy
from quorumcache.core.node.upkeep.compaction import Compaction
from quorumcache.core.types import FieldType, siblings
from quorumcache.core.types.base import base_slot_of, is_base_slot
from quorumcache.core.types.checkpoints import is_checkpoint
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.driver.runtime import increments
from quorumcache.driver.runtime.requests import RenewNonce
from sim.product.plan import OP_TIME_US
from sim.product.workloads.outbox import union
from sim.product.world.cluster import Cluster
from sim.product.world.programs import Programs
from sim.product.world.stage import HEALING_S_MAX, Stage

_WORN_SPACES: Final = ("counters", "sets", "maps", "siblings")
#: Each item is one bit of a counter.
_ITEM_BITS: Final = 46
LITTLE_WASTE: Final = 2
_SHORT_VECTOR: Final = 3
_HELD_S_MAX: Final = 3.0
_SMALL_BYTES_MAX: Final = 24
_SMALL_SETS: Final = 24
#: §6, checkpoints, rule 11.
_NEEDLESS_ALLOWED: Final = 16


class _Key:
    """A key that nobody deletes. An item is *certain* once its addition was acknowledged, or read."""

    def __init__(self, stage: Stage, space: str, name: str) -> None:
        self._stage = stage
        self._draw = stage.world.random(f"wear of {name}")
        self.space = space
        self.name = name
        self.count = 0
        self._certain: set[int] = set()
        #: The items whose removal has begun, and those whose removal was acknowledged or read.
        self._leaving: set[int] = set()
        self._gone: set[int] = set()

    async def add(self, client: Client) -> None:
        number, self.count = self.count, self.count + 1
        if self.space == "counters":
            if number >= _ITEM_BITS:
                return
            await client.counter(self.name).add(1 << number)
        elif self.space == "sets":
            await client.set_(self.name).add(str(number))
        elif self.space == "maps":
            await client.map_(self.name).set_many({str(number): 0, "overwritten": number})
        else:
            await self._replace(client, number)
        self._certain.add(number)
        self._stage.report.event(f"{number} is added to {self.name}")

    async def _replace(self, client: Client, number: int) -> None:
        """Write a sibling whose value is its number, followed by the numbers of all its ancestors."""
        values, context = await self._read_siblings(client)
        operations_of(client).engine.submit(RenewNonce())  # As if the program had started again.
        replaced = {value[0] for value in values}
        self._leaving |= replaced
        await client.siblings(self.name).write([number, *sorted(set[int]().union(*values))], context)
        if len(context.seen) <= _SHORT_VECTOR:
            self._gone |= replaced

    async def remove(self, client: Client) -> None:
        if self.space not in ("sets", "maps") or not (present := sorted(self._certain - self._gone)):
            return await self.add(client)
        self._leaving.add(number := self._draw.choice(present))
        await (client.set_ if self.space == "sets" else client.map_)(self.name).remove(str(number))
        self._gone.add(number)
        return self._stage.report.event(f"{number} is removed from {self.name}")

    async def read(self, client: Client) -> int:
        """Check the key's items, and return how many fields they need."""
        certain = self._certain.copy()
        gone = self._gone.copy()
        if self.space == "siblings":
            return len((await self._read_siblings(client)).values)
        if self.space == "counters":
            total = await client.counter(self.name).value()
            self._judge({bit for bit in range(total.bit_length()) if total >> bit & 1}, certain, gone)
            return 1
        names: Collection[str]
        names = await (client.set_(self.name).members() if self.space == "sets" else client.map_(self.name).names())
        self._verdict(self.space == "maps" and "overwritten" not in names, "has lost a name")
        self._judge({int(name) for name in names if name.isdigit()}, certain, gone)
        return len(names)

    async def _read_siblings(self, client: Client) -> Found:
        certain = self._certain.copy()
        gone = self._gone.copy()
        found = await client.siblings(self.name).read()
        self._verdict(lost := certain.difference(*found.values), f"has no descendant of {sorted(lost)}")
        self._judge({value[0] for value in found.values}, certain, gone)
        return found

    def _judge(self, found: set[int], certain: set[int], gone: set[int]) -> None:
        """Compare the result of a read with the items that were known when it began."""
        self._stage.report.event(f"{self.name} has {sorted(found)}")
        self._verdict(lost := certain - self._leaving - found, f"has lost {sorted(lost)}")
        self._verdict(found & gone, f"has the removed {sorted(found & gone)} again")
        self._verdict(max(found, default=-1) >= self.count, "has counted something twice")
        self._certain |= found
        self._gone |= certain - found

    def _verdict(self, is_wrong: object, text: str) -> None:
        self._stage.report.verdict("worn-keys", f"{self.name} {text}" if is_wrong else "")


class _MergedKey(_Key):
    """Siblings that are written with a merge rule, so that the writes merge the key. It only grows."""

    def __init__(self, stage: Stage) -> None:
        super().__init__(stage, "siblings", "merged")
        stage.patches.set(crowding, "CROWDED_COUNT", 3)
        stage.patches.set(crowding, "_LOOK_COUNT", 2)
        stage.patches.set(crowding, "_CLASS_COUNT", 3)
        stage.patches.set(crowding, "_CLASS_ENDS", (16 + _SMALL_BYTES_MAX,))
        stage.patches.set(sibling_handles, "SMALL_BYTES_MAX", _SMALL_BYTES_MAX)

    async def _replace(self, client: Client, number: int) -> None:
        """Some values repeat their item, so that they count as large."""
        await client.siblings(self.name, merge=union).write([number] * self._draw.choice((1, 1, 1, _SMALL_BYTES_MAX)))

    async def remove(self, client: Client) -> None:
        """Crowd the key instead, before the next read merges it."""
        for _ in range(3):
            await self.add(client)

    async def read(self, client: Client) -> int:
        certain = self._certain.copy()
        self._judge(set(await client.siblings(self.name, merge=union).value([])), certain, set())
        return 1


def _is_ripe(field: bytes, checkpoint: bytes) -> bool:
    """Return whether `field` is of the checkpoint's key, and long before it."""
    is_old = header_time(field) < header_time(checkpoint) - 3 * OP_TIME_US
    return is_old and base_slot_of(header_slot(field)) == base_slot_of(header_slot(checkpoint))


def hold_back_commits(stage: Stage, cluster: Cluster, read: Callable[[], Awaitable[object]]) -> None:
    """Keep some commits of fields and checkpoints from some nodes, as lying writers and proposers would.

    Each commit also reaches one node again, long after its operation has ended. One that no node got may instead
    appear between a checkpoint's grants and its commit, with a `read` before and after that commit.
    """
    draw = stage.world.random("held commits")
    handle = Node.handle
    chance = draw.choice((0.1, 0.3))
    left_out = dict[bytes, list[int]]()

    unseen: list[m.Commit] = []

    def deliver(request: m.Commit, count: int) -> None:
        left_out[request.bundles[0].certificate.root] = []
        for program in draw.sample(cluster.nodes, count):
            if not program.process.is_dead:
                program.process.call_soon(program._handle, request, b"")
                program.process.call_soon(program._store)

    async def repeat(request: m.Commit) -> None:
        bundle = request.bundles[0]
        header = bundle.items[0].header
        is_unseen = len(left_out[bundle.certificate.root]) == len(cluster.nodes)
        if is_unseen and draw.random() < 0.6:
            if not is_checkpoint(header):
                unseen.append(request)
                return
            for late in [each for each in unseen if _is_ripe(each.bundles[0].items[0].header, header)]:
                unseen.remove(late)
                deliver(late, draw.randint(2, 4))
            await read()
            deliver(request, draw.randint(1, 4))
            await read()
        await asyncio.sleep(draw.uniform(0.2, _HELD_S_MAX))
        deliver(request, 1)

    def handle_some(node: Node, request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply:
        if stage.is_faulty and isinstance(request, m.Commit) and (bundle := request.bundles[0]).leaves:
            root = bundle.certificate.root
            header = bundle.items[0].header
            if root not in left_out and not is_base_slot(header_slot(header)):
                stage.report.result.counts["checkpoints"] += is_checkpoint(header)
                is_held = draw.random() < (0.6 if is_checkpoint(header) else chance)
                left_out[root] = draw.sample(range(4), draw.choice((1, 1, 3, 4, 4))) if is_held else []
                stage.spawn(repeat(request))
            if node.index in left_out.get(root, ()):
                return m.Reject(request.id, now_us, m.OVERLOADED)
        return handle(node, request, now_us, client)

    stage.patches.set(Node, "handle", handle_some)


async def check_shrinking(cluster: Cluster, space: str, name: str, read: Callable[[], Awaitable[int]]) -> None:
    """Check that nodes soon store few more fields of a key than `read` says that it needs."""
    slot = slot_of(space.encode(), name.encode())
    report = cluster.stage.report
    for _ in range(int(HEALING_S_MAX) // 4):
        needed = await read()
        stored = [each for node in cluster.nodes if (each := node.node.slots.keys.get(slot))]
        counts = sorted(len(each.fields) for each in stored if not each.is_unsure)
        if len(counts) >= 3 and counts[2] <= needed * 3 // 2 + LITTLE_WASTE:
            return report.verdict("worn-keys", "")
        await asyncio.sleep(1)
    return report.verdict("worn-keys", f"{name} needs {needed} fields at rest, but nodes have {counts}")


async def _propose_needless(stage: Stage, cluster: Cluster, programs: Programs[Client]) -> None:
    """Let one node propose checkpoints that free nothing. Its peers may store only a few."""
    names = [f"small {number}" for number in range(_SMALL_SETS)]
    await programs.insist(lambda client: asyncio.gather(*(client.set_(name).add("member") for name in names)))
    liar, *peers = stage.world.random("liar").sample([each.node for each in cluster.nodes], len(cluster.nodes))
    for base_slot in (small := [slot_of(b"sets", name.encode()) for name in names]):
        if base_slot in liar.slots.keys:
            liar.slots.track_key(base_slot)

    @stage.patches.around(Compaction, "_look_at")
    def lying(look_at: Any, job: Compaction, base_slot: bytes, round_us: int, now_us: int) -> Any:
        key = job.node.slots.keys.get(base_slot)
        if job.node is not liar or key is None or key.checkpoint_state is None or key.checkpoint is not None:
            return look_at(job, base_slot, round_us, now_us)
        if job._may_propose(base_slot, round_us):
            job._propose_own(base_slot, round_us, now_us)
        return 0

    await asyncio.sleep(5 * OP_TIME_US / 1e6)
    count = max(sum(key.checkpoint is not None for x, key in peer.slots.keys.items() if x in small) for peer in peers)
    text = f"one node has made its peers store {count} checkpoints of keys without waste"
    stage.report.verdict("needless-checkpoints", text if count > _NEEDLESS_ALLOWED else "")


async def run(stage: Stage) -> None:
    """Check that no item is lost, doubled or brought back, and that keys at rest shrink to their content."""
    draw = stage.world.random("workload")
    stage.patches.set(FieldType, "waste_min", LITTLE_WASTE)
    stage.patches.set(siblings, "SEEN_MAX", _SHORT_VECTOR)
    stage.patches.set(increments, "_USE_US_MAX", draw.choice((1, 300_000)))
    if draw.random() < 0.3:
        stage.patches.set(m, "OUTLINE_BYTES_MAX", 3000)  # Keys count as large.
        stage.patches.set(m, "REPORT_ENTRIES_MAX", 40)
    if stage.world.random("pieces").random() < 0.6:
        stage.patches.set(large_checkpoints, "PIECE_FIELDS", 2)
        stage.patches.set(anti_entropy, "STEP_FIELDS", 1)
    if stage.world.random("hints").random() < 0.5:  # Even small keys are read by their difference.
        stage.patches.set(last_reads, "KEPT_BYTES_MIN", 0)
        stage.patches.set(last_reads, "KEPT_BYTES_EACH_MIN", 0)
    cluster = Cluster(stage, more=[NamespaceInfo("siblings", type="siblings")])
    space = draw.choice(_WORN_SPACES)
    programs = Programs(cluster, lambda client: client.namespace(space, serializer="json"))
    keys = [_Key(stage, space, f"{space} {number}") for number in range(2)]
    merged = [_MergedKey(stage)] if space == "siblings" else []

    async def use(*some: _Key) -> None:
        while stage.is_faulty:
            key = draw.choice(some)
            await programs.call(draw.choice((key.add, key.remove, key.read, key.read)), patience_s=0.2)
            await asyncio.sleep(draw.expovariate(12))

    for key in (*keys, *merged):
        await programs.insist(key.add)
    hold_back_commits(stage, cluster, lambda: asyncio.gather(*(programs.call(key.read) for key in keys)))
    await cluster.amid_faults(use(*keys), use(*keys), *map(use, merged), share=0.6)
    for each in merged:
        await programs.insist(each.read)
    for key in keys:
        await programs.insist(key.add)
    for key in keys:
        await check_shrinking(cluster, space, key.name, partial(programs.insist, key.read))
    if space == "sets":
        await _propose_needless(stage, cluster, programs)
