"""Ends a run with a *drill*: one fault or change that the cluster's shape has to bear without any failure or delay.

Amid the other faults, any call may fail or be slow. So only a healed cluster shows a needless wait.
"""

import asyncio
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from typing import Final

from quorumcache.client import Client
from quorumcache.client.outages import begin_probe, outage_of
from quorumcache.core.client.outcome import is_gone
from quorumcache.core.config import amend
from quorumcache.core.model import PUT, slot_of
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.gateway.http import HttpGateway
from quorumcache.redis_store.executor.store import raise_if_failed
from sim.machines.environment import FastKey
from sim.machines.nodes import Machine, NodeProgram
from sim.machines.process import current
from sim.product.plan import OP_TIME_US
from sim.product.whole.copies import EventCopy, difference
from sim.product.whole.hazards import MissesWriter, cut_off
from sim.product.world.cluster import Cluster
from sim.product.world.stage import HEALING_S_MAX

#: The namespace that has the plan's `mode` and `ack`. In the drill `orphan`, it is exact.
DRILL_SPACE: Final = "drill"
_OP_TIME_S: Final = OP_TIME_US / 1e6
#: A new client connects, writes and reads within this time.
_PROMPT_S: Final = 1.0
#: By then, nodes have compared their entries with all peers.
_UPKEEP_S: Final = 6.0
#: Anti-entropy turns to the next peer after this time.
_COMPARISON_S: Final = 2.0
_LOOK_S: Final = 0.25
#: By then, nodes have reaped a tombstone, and have repeated a forward four times.
_ABSENCE_S: Final = 8.0
_VALUES: Final = {f"drill{number}": b"%d" % number for number in range(12)}
_REWRITTEN: Final = [f"again{number}" for number in range(160)]
#: The distance of the far nodes, whose answers keep a read under way while the near nodes report a write.
_FAR_US: Final = 20_000
_ORPHAN_KEY: Final = "orphan"
_ORPHAN_SLOT: Final = slot_of(DRILL_SPACE.encode(), _ORPHAN_KEY.encode())
#: The writer that abandons a lock.
_INTERN: Final = "intern"
_BULK_COUNT: Final = 20
_BULK_VALUE: Final = bytes(10_000)
#: Beside its value, an entry needs at most this much on the network for each signer of its certificate.
SIGNER_BYTES: Final = 350


class Drills:
    """Needs a healed cluster without clients."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._stage = cluster.stage
        self._draw = self._stage.world.random("drills")

    async def play(self) -> None:
        """Play the plan's drill, and give the verdict `drill`."""
        report = self._stage.report
        report.event(f"the drill {self._stage.plan.drill} begins", "drills")
        try:
            await getattr(self, f"_{self._stage.plan.drill}")()
        except (Unavailable, OutcomeUnknown) as error:
            report.verdict("drill", f"a call fails although its group has a quorum: {error!r}")
        else:
            report.verdict("drill")

    async def _zone(self) -> None:
        """While f nodes of each group are down, a new client works at once, and a gateway is healthy."""

        async def work(client: Client) -> None:
            await self._use_promptly(client)
            health = await HttpGateway(client, host="127.0.0.1", port=0)._health(None)  # type: ignore[arg-type]
            self._expect(health.status == 200, f"/healthz gives {health.status}, although all keys work")

        shape = self._cluster.shape
        zones = self._draw.sample(range(shape.zone_count or shape.node_count), shape.f)
        async with self._without([x for x in range(shape.node_count) if shape.zone_of(x) in zones]):
            await self._in_client("exact", work)

    async def _group(self) -> None:
        """While one group hangs, a backend with a timeout goes on using the others."""
        cluster = self._cluster
        groups = list(cluster.signed.configuration.groups.values())
        hung = [cluster.nodes[index] for index in self._draw.choice(groups).members]

        async def work(client: Client) -> None:
            await self._use_promptly(client)
            cut_off(self._stage, current(), hung, 4 * OP_TIME_US)
            space = operations_of(client).with_settings(timeout=_OP_TIME_S / 2)
            begin_probe(space, for_backend=True)
            await asyncio.sleep(3 * _OP_TIME_S)
            is_off = outage_of(space).is_on
            self._expect(is_off == (len(groups) == 1), f"one of {len(groups)} groups hangs, and an outage is {is_off}")

        await self._in_client("exact", work)

    async def _removal(self) -> None:
        """While a node is removed, batched reads of exact keys work."""

        async def work(client: Client) -> None:
            await client.set_many(_VALUES)
            removal = self._stage.spawn(self._cluster.remove_last())
            while not removal.done():
                self._expect(await client.get_many(_VALUES) == _VALUES, "a read misses while a node is removed")
                await asyncio.sleep(0.02)
            removal.result()

        await self._in_client("exact", work)

    async def _file(self) -> None:
        """After more than f nodes of a group were replaced, a client with the old cluster file works at once."""
        cluster = self._cluster
        old_file = cluster.signed
        for number in self._draw.sample(old_file.configuration.shard_groups[0].members, cluster.shape.f + 1):
            await cluster.replace([number])
        await self._stage.run_in(
            self._stage.process("late"),
            lambda: self._use_promptly(cluster.adopt(Client(old_file, key=FastKey("app"), namespace="exact"))),
        )

    async def _orphan(self) -> None:
        """A writer dies amid its lock. After it has retired and f+1 voters were replaced, the key still works."""
        cluster = self._cluster
        configuration = cluster.signed.configuration
        members = configuration.group_of(_ORPHAN_SLOT).members
        voters = self._draw.sample(members, configuration.q)
        replaced = voters[: configuration.f + 1]
        # New nodes take a lock that they find. So it stays below a quorum only if they replace its holders.
        holders = self._draw.choice((replaced, self._draw.sample(members, self._draw.randrange(1, configuration.q))))

        async def append(client: Client) -> None:
            with suppress(OutcomeUnknown):  # This write begins the repair, and may end before it (§9, former keys 5).
                await client.update(_ORPHAN_KEY, lambda before: before)
            await client.update(_ORPHAN_KEY, lambda before: before + b" and new")
            found = await client.get(_ORPHAN_KEY, strict=True)
            self._expect(found in (b"old and new", b"unfinished and new"), f"an orphaned lock leaves {found!r}")

        await self._in_client(DRILL_SPACE, lambda client: client.set(_ORPHAN_KEY, b"old"))
        await cluster.change(lambda last: amend.add_writer(last, _INTERN, FastKey(_INTERN).public))
        await self._abandon_lock(voters, holders)
        for number in replaced:
            await cluster.replace([number])
        await cluster.change(lambda last: amend.retire_writer(last, _INTERN))
        await self._in_client(DRILL_SPACE, append)

    async def _abandon_lock(self, voters: Sequence[int], holders: Sequence[int]) -> None:
        """Kill a writer when its lock, with the votes of `voters`, has reached `holders`. Raises TimeoutError."""
        nodes = self._cluster.nodes
        for number, node in enumerate(nodes):
            lost = [step for step, reached in (("Vote", voters), ("Lock", holders)) if number not in reached]
            node.machine.behaviour = MissesWriter(node.machine, _INTERN, *lost)

        async def write() -> None:
            client = self._cluster.client(_INTERN, DRILL_SPACE)
            while True:
                with suppress(Unavailable, OutcomeUnknown):
                    await client.set(_ORPHAN_KEY, b"unfinished")

        def has_lock(number: int) -> bool:
            return nodes[number].node.slots.instances.get(_ORPHAN_SLOT).locked is not None

        writer = self._stage.process(_INTERN)
        writing = self._stage.spawn(self._stage.run_in(writer, write))
        async with asyncio.timeout(HEALING_S_MAX):
            while not all(map(has_lock, holders)):  # noqa: ASYNC110
                await asyncio.sleep(0.02)
        writing.cancel()
        writer.kill()
        await asyncio.sleep(_OP_TIME_S)
        for node in nodes:
            node.machine.behaviour = None

    async def _absence(self) -> None:
        """A node that was down gets each missed write only a few times, and brings no deleted key back."""
        cluster = self._cluster
        plan = self._stage.plan
        number = self._draw.choice(cluster.signed.configuration.shard_groups[0].members)
        deleted = list(_VALUES)[::2]
        await self._in_client(DRILL_SPACE, lambda client: client.set_many(_VALUES))
        await asyncio.sleep(_OP_TIME_S)
        async with self._without([number]):
            bulk_slots = await self._in_client(DRILL_SPACE, self._write_bulk)
            await self._in_client(DRILL_SPACE, lambda client: client.delete_many(deleted))
            await asyncio.sleep(_ABSENCE_S)
            counts = list[int]()
            name = cluster.nodes[number].process.name
            self._stage.network.taps[name] = lambda data: counts.append(data.count(_BULK_VALUE))
        await asyncio.sleep(_UPKEEP_S)
        found = await self._in_client(DRILL_SPACE, lambda client: client.get_many(_VALUES))
        if plan.ballast_kib:
            return  # Full nodes may evict these keys, or keep the deleted ones.
        self._expect(_VALUES.keys() - found.keys() <= set(deleted), f"only {list(found)} outlast a node's absence")
        if plan.mode == "quorum" or plan.ack > cluster.shape.f:
            self._expect(not found.keys() & deleted, f"a node brings back {sorted(found.keys() & deleted)}")
        # The primary forwards a copy, and so may its substitute (§10, forward 1). Anti-entropy may fetch another.
        missed_count = sum(cluster.nodes[number] in cluster.group_of(slot) for slot in bulk_slots)
        problem = f"a node gets {sum(counts)} copies of the {missed_count} writes that it has missed"
        self._expect(missed_count <= sum(counts) <= 3 * missed_count, problem)

    async def _rewrite(self) -> None:
        """A copy follows a watch, while a node catches up on deletions of keys that are being written again."""
        cluster = self._cluster
        if self._stage.plan.ballast_kib:
            return  # Full nodes may evict these keys, and no event tells that.
        number, *others = cluster.signed.configuration.shard_groups[0].members

        def move_away(distance_us: int) -> None:
            for index in (number, *others[: cluster.shape.f]):
                cluster.nodes[index].process.distance_us = distance_us

        async def work(client: Client) -> None:
            copy = EventCopy(client, "again")
            async with self._without([number]):
                await client.delete_many(_REWRITTEN)
                following = asyncio.create_task(copy.follow())
                await copy.begun.wait()
            move_away(_FAR_US)
            with suppress(TimeoutError):
                async with asyncio.timeout(_COMPARISON_S):  # Until the watch reads many hints at a time.
                    while copy.events_count < len(_REWRITTEN) // 8:  # noqa: ASYNC110
                        await asyncio.sleep(0.005)
            await asyncio.sleep(self._draw.uniform(0, 0.05))
            await client.set_many(dict.fromkeys(_REWRITTEN, b"new"))
            await asyncio.sleep(_COMPARISON_S)
            problem = await difference(lambda: copy.values, lambda: client.get_many(_REWRITTEN))
            self._expect(not problem, f"a copy that follows a watch: {problem}")
            following.cancel()

        await self._in_client("default", lambda client: client.set_many(dict.fromkeys(_REWRITTEN, b"old")))
        await asyncio.sleep(_OP_TIME_S)
        await self._in_client("default", work)
        move_away(0)

    async def _refill(self) -> None:
        """The size of the data bounds the time and the traffic of a recovery, also behind the slow link."""
        cluster = self._cluster
        stage = self._stage
        await self._in_client(DRILL_SPACE, self._write_bulk)
        await asyncio.sleep(2 * _OP_TIME_S)
        configuration = cluster.signed.configuration
        proof_bytes = configuration.q * SIGNER_BYTES
        sizes = [{slot: len(x.salted) + proof_bytes for slot, x in node.node.slots} for node in cluster.nodes]
        data_bytes = max(sum(each.values()) for each in sizes)
        exact_bytes = max(sum(each[slot] for slot in filter(configuration.is_exact, each)) for each in sizes)
        bytes_max = configuration.n * data_bytes
        time_s_max = _UPKEEP_S + (8 * bytes_max / (stage.plan.link_mbit * 1e6) if stage.plan.link_mbit else 0)
        before_bytes = self._received_bytes(0)
        began_s = current().time()
        await cluster.stop([0], 0, Machine.wipe)
        # A tombstone that only some peers have reaped is doubtful. The node then asks for new reports (§17).
        doubt_s = await self._doubt_s(0)
        bytes_max += math.ceil(doubt_s / (2 * _OP_TIME_S)) * configuration.n * exact_bytes
        # Its holders first have to compare with all other nodes, and this node has to ask once more.
        time_s_max += min(doubt_s, _COMPARISON_S * (len(cluster.nodes) - 1) + 2 * _OP_TIME_S)
        await cluster.recovered()
        took_bytes = self._received_bytes(0) - before_bytes
        took_s = current().time() - began_s
        is_bounded = took_bytes <= bytes_max and took_s <= time_s_max
        self._expect(is_bounded, f"a recovery of {data_bytes} bytes takes {took_bytes} bytes and {took_s:.1f} s")

    async def _doubt_s(self, number: int) -> float:
        """Wait until a node has recovered, and return for how long it had doubtful tombstones. Raises TimeoutError."""
        doubt_s = 0.0
        tombstones = set[bytes]()  # A doubt outlasts the last tombstone, until the node asks again.
        async with asyncio.timeout(HEALING_S_MAX):
            while not (node := self._cluster.nodes[number]).is_recovered:
                tombstones |= self._tombstones_beside(node)
                doubt_s += _LOOK_S if node.doubtful & tombstones else 0
                await asyncio.sleep(_LOOK_S)
        return doubt_s

    def _tombstones_beside(self, node: NodeProgram) -> set[bytes]:
        """Return the exact slots in which another node has a tombstone. An expired entry is one too."""
        entries = (each for peer in self._cluster.nodes if peer is not node for each in peer.exact_entries.items())
        return {slot for slot, header in entries if is_gone(header, self._stage.world.now_us)}

    @asynccontextmanager
    async def _without(self, numbers: Sequence[int]) -> AsyncIterator[None]:
        for number in numbers:
            self._cluster.nodes[number].process.kill()
        yield
        await self._cluster.stop(numbers, 0, lambda machine: None)

    async def _in_client[T](self, space: str, work: Callable[[Client], Awaitable[T]]) -> T:
        process = self._stage.process("drill")
        return await self._stage.run_in(process, lambda: work(self._cluster.client(namespace=space)))

    async def _use_promptly(self, client: Client) -> None:
        began_s = current().time()
        await client.set_many(_VALUES)
        self._expect(await client.get_many(_VALUES) == _VALUES, "a new client misses its own writes")
        took_s = current().time() - began_s
        self._expect(took_s < _PROMPT_S, f"the first calls of a client take {took_s:.1f} s")

    async def _write_bulk(self, client: Client) -> list[bytes]:
        """Write below the client's paging, because the run has lowered the size of a page. Return the slots."""
        space = operations_of(client)
        await space.open()
        slots = [space.slot(f"bulk{number}") for number in range(_BULK_COUNT)]
        for slot in slots:
            raise_if_failed(await space.write(slot, PUT, _BULK_VALUE, 0))
        return slots

    def _received_bytes(self, number: int) -> int:
        return self._stage.network.received_bytes[self._cluster.nodes[number].process.name]

    def _expect(self, is_right: bool, problem: str) -> None:
        self._stage.report.verdict("drill", "" if is_right else problem)
