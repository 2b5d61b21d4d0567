"""Nodes restart with a disk that lacks its last transactions, or with an older copy of it. One at a time does so."""

from __future__ import annotations

from functools import partial
from typing import Final

from quorumcache.client import Client
from sim.product.world.cluster import Cluster
from sim.product.world.nodes import Machine
from sim.product.world.programs import Programs
from sim.product.world.stage import Stage

_WRITTEN_SPACES: Final = ("default", "exact")
_ROLLED_BACK_NODES: Final = 3


async def _write(key: str, value: bytes | None, client: Client) -> None:
    for space in map(client.namespace, _WRITTEN_SPACES):
        await (space.delete(key) if value is None else space.set(key, value))


async def _check(stage: Stage, key: str, value: bytes | None, client: Client) -> None:
    for name in _WRITTEN_SPACES:
        found = await client.namespace(name).get(key, strict=True)
        stage.report.verdict("old-disks", "" if found == value else f"{key} of {name} is {found!r}, not {value!r}")


async def run(stage: Stage) -> None:
    """Check that no write or deletion is undone, if the operator goes on whenever all nodes say that they are whole."""
    cluster, draw = Cluster(stage), stage.world.random("workload")
    programs = Programs(cluster, lambda client: client)
    numbers = draw.sample(range(len(cluster.nodes)), _ROLLED_BACK_NODES)
    stage.start_faults()
    for key in ("changed", "deleted"):
        await programs.insist(partial(_write, key, b"old"))
    await stage.healed()  # A write that was repeated must not take effect after the next one.
    copies = [cluster.nodes[number].machine.copy_of_disk() for number in numbers]
    if draw.random() < 0.5:  # The copies are then of other databases. Otherwise they equal a log without its end.
        for number in numbers:
            await cluster.stop([number], 0, Machine.wipe)
            await cluster.recovered()
    stage.start_faults(0.5)
    values = {"changed": b"new", "deleted": None, "added": b"new"}
    for key, value in values.items():
        await programs.insist(partial(_write, key, value))
    for number, copy in zip(numbers, copies, strict=True):
        await cluster.stop([number], draw.randrange(20_000), partial(Machine.roll_back, copy=copy))
        await cluster.recovered()
    await cluster.stop(sorted(set(range(len(cluster.nodes))) - set(numbers)), 0, Machine.wipe)
    for key, value in values.items():
        await programs.insist(partial(_check, stage, key, value))
