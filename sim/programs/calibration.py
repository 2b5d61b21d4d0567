"""`sim.measure_costs`: runs a few loads on real processes and in the simulator, and fits the costs.

The real run gives the CPU time of a load, and the simulated one counts its frames, signatures, keys and bytes.
"""

import asyncio
import os
import statistics
import tempfile
import time
import timeit
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache, partial
from typing import Final, Literal, NamedTuple

import numpy as np
import psutil

from quorumcache.client import Client
from quorumcache.testing import LocalCluster
from quorumcache.wire.keys import SigningKey, verify
from sim.base.costs import Costs
from sim.base.progress import counted
from sim.programs.recorded_run import record_program
from sim.programs.simulation import SimulatedCluster
from sim.protocol.settings import BadSetting, SimConfig

#: Each load runs so often, for so many seconds. The cheapest pass counts, because other programs only add time.
_PASSES: Final = 6
_LOAD_S: Final = 0.6
_COUNTED_ROUNDS: Final = 8
_KEYS: Final = 1024


class _Load(NamedTuple):
    """Rounds of `size` calls. They begin together, so the batches do not depend on the machine's speed."""

    writes: bool
    size: int
    value_bytes: int = 100

    async def play_round(self, client: Client, number: int) -> None:
        # Reads use the keys of the first round of writes.
        first = number * self.size % _KEYS if self.writes else 0
        keys = [f"{self.value_bytes}:{first + each}" for each in range(self.size)]
        await (client.set_many(dict.fromkeys(keys, bytes(self.value_bytes))) if self.writes else client.get_many(keys))


_LOADS: Final = [_Load(writes, *shape) for shape in ((2,), (12,), (100,), (4, 30_000)) for writes in (True, False)]


def measure_costs(storage: Literal["memory", "sqlite"] = "memory") -> Costs:
    """Return the costs of this machine, for the setting `costs`. It runs four node processes for half a minute.

    With "sqlite", nodes write to the directory for temporary files, and sync before they reply. The costs are CPU
    time, except for the sync, but other programs still raise them: measure on an idle machine.
    """
    if storage not in ("memory", "sqlite"):
        raise BadSetting(f'storage = {storage!r:.40} is not allowed: give "memory" or "sqlite"')
    return costs_in_passes(storage, _PASSES)


def costs_in_passes(storage: str, passes: int) -> Costs:
    """Do `measure_costs` with so many `passes` of five seconds."""
    with ThreadPoolExecutor(1) as pool:  # A notebook's own thread already has an event loop.
        times_us = pool.submit(lambda: asyncio.run(_real_times_us(storage, passes))).result()
    known = _signature_costs() | {"sync_us": _sync_us() if storage == "sqlite" else 0}
    return fit([work for load in _LOADS for work in _work_of(load)], times_us, known)


def fit(works: Sequence[Mapping[str, float]], times_us: Sequence[float], known: Mapping[str, float]) -> Costs:
    """Return the costs with which `works` take `times_us`, with the least relative error. No cost is negative."""
    names = sorted({name for work in works for name in work} - known.keys())
    shares = [{name: count / us for name, count in work.items()} for work, us in zip(works, times_us, strict=True)]
    rest = [1 - sum(share.get(name, 0) * cost for name, cost in known.items()) for share in shares]
    while True:
        found = np.linalg.lstsq([[share.get(name, 0) for name in names] for share in shares], rest, rcond=None)[0]
        if all(found >= 0):
            costs = {**known, **dict(zip(names, found, strict=True))}
            return Costs(**{name: float(f"{cost:.3g}") for name, cost in costs.items()})
        del names[found.argmin()]


async def _real_times_us(storage: str, passes: int) -> list[float]:
    """Return the CPU time of a round of each load: first that of all nodes, and then that of the client."""
    samples: dict[_Load, list[list[float]]] = {load: [] for load in _LOADS}
    async with LocalCluster(processes=True, storage=storage, durability="power") as cluster:
        client = await cluster.client()
        nodes = [psutil.Process(cluster.pid(node.index)) for node in cluster.configuration.nodes]

        def clocks_s() -> tuple[float, float]:
            return sum(sum(node.cpu_times()[:2]) for node in nodes), time.thread_time()

        for load in counted(_LOADS * passes, len(_LOADS) * passes, "loads"):
            before, end_s, rounds = clocks_s(), time.monotonic() + _LOAD_S, 0
            while time.monotonic() < end_s or clocks_s()[0] == before[0]:
                await load.play_round(client, rounds)
                rounds += 1
            samples[load].append([(now - then) * 1e6 / rounds for now, then in zip(clocks_s(), before, strict=True)])
    return [min(side) for times in samples.values() for side in zip(*times, strict=True)]


@cache
def _work_of(load: _Load) -> list[dict[str, float]]:
    """Return the work of a round: first that of all nodes, and then that of the client."""

    async def program(cluster: SimulatedCluster, rounds: int) -> None:
        client = await cluster.client()
        await load._replace(writes=True).play_round(client, 0)
        await asyncio.sleep(0.33)  # Nodes have greeted each other by now, and no timer is due.
        for number in range(rounds):
            await load.play_round(client, number)

    def work_after(rounds: int) -> tuple[Counter[str], Counter[str]]:
        config = SimConfig(program=partial(program, rounds=rounds), costs=Costs(), round_trip_ms=0.02, faults=0)
        run = record_program(config, 0).run
        assert not run.violations, run.violations
        of_client = run.work.pop("client 1")
        return sum(run.work.values(), Counter[str]()), of_client

    sides = zip(work_after(1 + _COUNTED_ROUNDS), work_after(1), strict=True)
    return [{name: count / _COUNTED_ROUNDS for name, count in (more - less).items()} for more, less in sides]


def _signature_costs() -> dict[str, float]:
    key = SigningKey.generate()
    message = bytes(100)
    count = 2000
    calls: dict[str, Callable[[], object]] = {
        "sign_us": partial(key.sign, message),
        "verify_us": partial(verify, key.public, message, key.sign(message)),
    }
    return {
        name: timeit.timeit(call, timer=time.thread_time, number=count) / count * 1e6 for name, call in calls.items()
    }


def _sync_us() -> float:
    with tempfile.TemporaryFile(buffering=0) as file:

        def write_page() -> None:
            file.seek(0)
            file.write(bytes(4096))
            getattr(os, "fdatasync", os.fsync)(file.fileno())

        return statistics.median(timeit.repeat(write_page, number=1, repeat=50)) * 1e6
