"""The administrator removes a namespace and adds it again, while programs write to others."""

from __future__ import annotations

import asyncio
from functools import partial
from typing import Final

from quorumcache.client import Client
from quorumcache.core.client.full_read import commit_of
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.core.model import Entry, slot_parts
from sim.product.cluster import Cluster
from sim.product.programs import Programs
from sim.product.stage import Stage

_KEPT_TYPES: Final = {"default": "register", "exact": "exact", "counters": "counter"}
_REMOVED: Final = "removed"


class _Keys:
    """Keys that are written once each. The namespace `_REMOVED` has the type `kind`."""

    def __init__(self, stage: Stage, kind: str) -> None:
        self._stage = stage
        self.types = _KEPT_TYPES | {_REMOVED: kind}
        self.begun: list[tuple[str, str]] = []
        self.acknowledged: list[tuple[str, str]] = []

    async def write(self, name: str, client: Client) -> None:
        space, key = client.namespace(name), f"key {len(self.begun)}"
        self.begun.append((name, key))
        await (space.counter(key).add(1) if self.types[name] == "counter" else space.set(key, b"1"))
        self.acknowledged.append((name, key))

    async def check(self, name: str, key: str, client: Client, *, is_kept: bool) -> None:
        space, is_counter = client.namespace(name), self.types[name] == "counter"
        found = await (space.counter(key).value(strict=True) if is_counter else space.get(key, strict=True))
        problem = f"{key} of {name} {'is lost' if is_kept else 'has outlasted its namespace'}"
        self._stage.report.verdict("removed-namespace", "" if bool(found) == is_kept else problem)


async def run(stage: Stage) -> None:
    """Check that the entries of a removed namespace never return, and that all others stay."""
    draw = stage.world.random("workload")
    space = NamespaceInfo(_REMOVED, type=draw.choice(list(_KEPT_TYPES.values())))
    cluster, keys = Cluster(stage, more=[space]), _Keys(stage, space.type)
    programs = Programs(cluster, lambda client: client)

    async def use() -> None:
        while stage.is_faulty:
            await programs.call(partial(keys.write, draw.choice(list(_KEPT_TYPES))))
            await stage.think()

    stage.start_faults()
    cluster.start_faults()
    using = asyncio.gather(use(), use())
    for name in (*keys.types, _REMOVED, _REMOVED):
        await programs.insist(partial(keys.write, name))
        await stage.think()
    removed, entries = [each for each in keys.begun if each[0] == _REMOVED], _entries_in(cluster)
    await cluster.change(lambda last: amend.remove_namespace(last, _REMOVED))
    await stage.think()
    await cluster.change(lambda last: amend.add_namespace(last, space))
    await using
    await stage.healed()
    _commit_again(cluster, entries)
    programs = Programs(cluster, lambda client: client)
    await programs.insist(partial(keys.write, _REMOVED))
    for each in dict.fromkeys([*removed, *keys.acknowledged]):
        await programs.insist(partial(keys.check, *each, is_kept=each not in removed))


def _entries_in(cluster: Cluster) -> list[Entry]:
    """Return the entries of the namespace, each base before its fields."""
    stored = {slot: held for node in cluster.nodes for slot, held in node.node.slots}
    return [stored[slot].entry() for slot in sorted(stored) if slot_parts(slot)[0] == _REMOVED.encode()]


def _commit_again(cluster: Cluster, entries: list[Entry]) -> None:
    """Give the old entries to all nodes, as a reader does if a liar shows them."""
    for node in cluster.nodes:
        for entry in entries:
            commit = commit_of(0, node.node.configuration.digest, entry)
            node.lifecycle.handle(commit, cluster.stage.world.now_us + node.process.offset_us, None)
