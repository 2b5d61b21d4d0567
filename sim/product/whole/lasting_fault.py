"""Ends a run with a fault that lasts: one peer stays dead or keeps lying, while a node has to repair itself.

A healed cluster rests anyway. Only beside such a peer can a node fetch the same bytes for ever.
"""

import asyncio
from typing import Final

from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core.node.handlers.reports import SUM_BYTES
from quorumcache.core.node.node import Node
from quorumcache.testing.byzantine import Behaviour, ForgedValue
from sim.machines.nodes import Machine
from sim.product.checkers.final_phase import end_clients, wait_for_repair
from sim.product.checkers.rest import check_rest
from sim.product.plan import OP_TIME_US
from sim.product.whole.drills import SIGNER_BYTES
from sim.product.world.cluster import Cluster

#: These fields are too many bytes for one outline, so nodes compare their map by buckets.
_FIELDS: Final = {f"field{number}": bytes(4000) for number in range(70)}
#: The map has spread by then: the node has turned to each of its peers, and has given up on the faulty ones.
_CATCH_UP_S: Final = 8.0


class RepeatsBuckets(Behaviour):
    """Tells the node with the key `victim` that one bucket of the map in `slot` differs, and names it 256 times."""

    name = "repeats-buckets"

    def __init__(self, machine: Machine, victim: bytes, slot: bytes) -> None:
        super().__init__(machine.key.sign)
        self._victim = victim
        self._slot = slot

    def answer(self, node: Node, request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply | None:
        honest = node.handle(request, now_us, client)
        return self.tell(node, request, honest) if client == self._victim and self._slot in node.slots.keys else honest

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        match request, reply:
            case m.ShardSums(first=first), m.ShardSumsReply(sums=sums):
                at = SUM_BYTES * (node.configuration.shard_of(self._slot) - first)
                return replace(reply, sums=bytes(byte ^ (place == at) for place, byte in enumerate(sums)))
            case _, m.ShardListReply(items=items):
                return replace(
                    reply, items=[replace(x, digest=b"?" * 32) if x.slot == self._slot else x for x in items]
                )
            case m.Outline(slot=self._slot), m.OutlineReply():
                return replace(reply, buckets=bytes(33) * 256)
            case m.Fields(slot=self._slot), m.FieldsReply():
                field = next(iter(node.slots.keys[self._slot].fields.values()))
                return replace(reply, entries=[field.entry()], more=False)
        return reply


class LastingFault:
    """Plays the plan's `lasting_fault`. It needs a healed cluster without clients, and leaves one."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._stage = cluster.stage
        self._is_dead = cluster.stage.plan.lasting_fault == "dead"

    async def play(self) -> None:
        """Check that a node catches up and rests, and that it also rests after it has lost its disk."""
        cluster = self._cluster
        stage = self._stage
        await wait_for_repair(cluster)
        slot = await stage.run_in(stage.process("drill"), lambda: self._write({"first": b"1"}))
        members = cluster.signed.configuration.group_of(slot).members
        number, *faulty = stage.world.random("lasting fault").sample(members, 1 + cluster.shape.f)
        stage.report.event(f"node {number} misses a map, and then {faulty} stay {stage.plan.lasting_fault}")
        victim = cluster.nodes[number]
        victim.process.kill()
        await stage.run_in(stage.process("drill"), lambda: self._write(_FIELDS))
        end_clients(stage)
        await asyncio.sleep(2 * OP_TIME_US / 1e6)

        peers = [cluster.nodes[each] for each in faulty]
        for peer in peers:
            if self._is_dead:
                peer.process.kill()
            else:
                peer.machine.behaviour = RepeatsBuckets(peer.machine, victim.machine.key.public, slot)
        await cluster.stop([number], 0, lambda machine: None)
        await self._check_catch_up(number, slot)
        disputed_count = 0 if self._is_dead else len(victim.node.slots.shard(slot).slots)
        await check_rest(cluster, has_dead_node=self._is_dead, disputed_count=disputed_count)

        for peer in peers:
            peer.machine.behaviour = None if self._is_dead else ForgedValue(peer.machine.key.sign)
        await cluster.stop([number], 0, Machine.wipe)
        # A node cannot see that a liar has stopped, so it asks again after each rest (§7, recovery rule 10).
        await check_rest(
            cluster, has_dead_node=self._is_dead, report_bytes=0 if self._is_dead else self._report_bytes()
        )

        for peer in peers:
            peer.machine.behaviour = None
        await cluster.stop(faulty if self._is_dead else [], 0, lambda machine: None)
        await cluster.recovered()

    async def _write(self, fields: dict[str, bytes]) -> bytes:
        """Write `fields` one by one, as a slow link needs it. Return the slot of their map."""
        handle = self._cluster.client().map_("lasting fault")
        for name, value in fields.items():
            await handle.set(name, value)
        return handle._base

    def _report_bytes(self) -> int:
        """Return the most bytes that one report of each peer on all shards can have."""
        configuration = self._cluster.signed.configuration
        proof_bytes = configuration.q * SIGNER_BYTES
        sizes = (sum(len(x.salted) + proof_bytes for _, x in node.node.slots) for node in self._cluster.nodes)
        return (configuration.n - 1) * max(sizes)

    async def _check_catch_up(self, number: int, slot: bytes) -> None:
        keys = self._cluster.nodes[number].node.slots.keys
        for _ in range(round(4 * _CATCH_UP_S)):
            await asyncio.sleep(0.25)
            if slot in keys and len(keys[slot].fields) > len(_FIELDS):
                self._stage.report.verdict("catch-up")
                return
        self._stage.report.verdict("catch-up", f"node {number} still lacks fields of a map after {_CATCH_UP_S:g} s")
