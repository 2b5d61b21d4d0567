"""A writer keeps the certificates that end shared keys. It sends them after it has been retired, with a liar's help."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Final

from quorumcache.client import Client
from quorumcache.client.collections.handle import Handle
from quorumcache.core import messages as m
from quorumcache.core.client.full_read import commit_of
from quorumcache.core.config.amend import retire_writer
from quorumcache.core.merkle import path_of
from quorumcache.core.model import Entry, header_expires_at, header_is_delete, header_slot
from quorumcache.core.node.node import Node
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.ops.sessions import open_sessions
from quorumcache.testing.behaviours import Behaviour
from sim.adversary.former_keys import plant
from sim.product.plan import CLOCK_SKEW_US, OP_TIME_US
from sim.product.world.cluster import Cluster
from sim.product.world.environment import FastKey
from sim.product.world.programs import Programs
from sim.product.world.stage import Stage

_CHECKER: Final = "held-back-ends"
_KINDS: Final = ("map", "set", "counter")
_TTL_S: Final = 1.0
#: For so long after its stamp, nodes still take a former writer's end (§9, former keys 9).
_YOUNG_S: Final = (OP_TIME_US + 4 * CLOCK_SKEW_US) / 1e6
#: A correct node is this late in the last reads, so that clients have to look at the liar's answers.
_DELAY_US: Final = 120_000


class _HeldBack(Behaviour):
    """A correct node to which the writer sends no commit that ends a key. `kept` gets these entries instead."""

    def __init__(self, sign: Callable[[bytes], bytes], kept: dict[bytes, Entry]) -> None:
        super().__init__(sign)
        self._kept = kept

    def answer(self, node: Node, request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply | None:
        ends = {
            header_slot(x.header): Entry(
                x.header, x.salted, bundle.certificate, x.position, x.path or path_of(bundle.leaves, x.position)
            )
            for bundle in (request.bundles if isinstance(request, m.Commit) else ())
            for x in bundle.items
            if header_is_delete(x.header) or header_expires_at(x.header)
        }
        self._kept.update(ends)
        return None if ends else node.handle(request, now_us, client)


def _handle(client: Client, kind: str) -> Handle:
    return {"map": client.map_, "set": client.set_, "counter": client.counter}[kind](kind)


async def _end(client: Client, kind: str, ttl_s: float | None) -> None:
    with suppress(OutcomeUnknown, Unavailable):
        await (_handle(client, kind).delete() if ttl_s is None else _handle(client, kind).expire(ttl_s))


async def _add(name: str, client: Client) -> None:
    await client.map_("map").set(name, b"")
    await client.set_("set").add(name)
    await client.counter("counter").add()


async def _check(stage: Stage, names: set[str], client: Client) -> None:
    in_map, in_set = set(await client.map_("map").items()), await client.set_("set").members()
    count = await client.counter("counter").value()  # A repeated call may have counted twice.
    is_whole = in_map == in_set == names and count >= len(names)
    stage.report.verdict(
        _CHECKER, "" if is_whole else f"of {sorted(names)}: {sorted(in_map)}, {sorted(in_set)}, {count}"
    )


async def run(stage: Stage) -> None:
    """Check that shared keys keep all their items, at readers and at the liar's successor."""
    stage.plan = replace(stage.plan, node_fault="correct")  # The leaver has the one faulty node.
    cluster, draw = Cluster(stage), stage.world.random("workload")
    programs, kept = Programs(cluster, lambda client: client), dict[bytes, Entry]()
    await programs.insist(partial(_add, "early"))
    for node in cluster.nodes:
        node.machine.behaviour = _HeldBack(node.machine.key.sign, kept)
    leaver, ttls_s = stage.process("leaver"), [None, _TTL_S, draw.choice((None, _TTL_S))]
    draw.shuffle(ttls_s)
    await stage.run_in(leaver, lambda: asyncio.gather(*map(partial(_end, cluster.client("leaked")), _KINDS, ttls_s)))
    stage.kill(leaver)
    await asyncio.sleep(0.1)
    assert len(kept) == len(_KINDS), "the leaver has a certificate for each key"
    for node in cluster.nodes:
        node.machine.behaviour = None
    await cluster.change(lambda configuration: retire_writer(configuration, "leaked"))
    await asyncio.sleep(_YOUNG_S)
    await programs.insist(partial(_add, "late"))
    liar, names = draw.randrange(len(cluster.nodes)), {"early", "late"}
    stage.start_faults(0.2)
    cluster.start_faults()
    while stage.is_faulty:
        await _send(cluster, liar, list(kept.values()))
        await programs.call(partial(_check, stage, names))
        await stage.think()
    await stage.healed()
    await _send(cluster, liar, list(kept.values()))
    cluster.nodes[liar - 1].process.pause(_DELAY_US)
    await programs.insist(partial(_check, stage, names))
    await cluster.replace([liar])
    await programs.insist(partial(_check, stage, names))
    for node in cluster.nodes:
        taken = [
            slot for slot, end in kept.items() if (x := node.node.slots.current.get(slot)) and x.header == end.header
        ]
        stage.report.verdict(_CHECKER, f"{node.process.name} has taken the end of {taken}" if taken else "")


async def _send(cluster: Cluster, liar: int, ends: list[Entry]) -> None:
    """Let the liar show the `ends`, and offer them to all nodes."""
    program = cluster.nodes[liar]
    program.machine.self_check.is_on = False
    configuration = cluster.signed.configuration
    async with open_sessions(configuration, FastKey("app"), timeout_s=0.2) as sessions:
        for entry in ends:
            plant(program.node, entry, cluster.stage.world.now_us)
            request = commit_of(sessions.new_id(), configuration.digest, entry)
            await sessions.ask(dict.fromkeys(range(len(cluster.nodes)), request))
