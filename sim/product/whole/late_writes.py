"""Ends some runs with writes whose callers have left. None may replace a write that began much later.

Ada reaches three nodes, of which one refuses everything, so her writes stay open for as long as they can. In each
second, she makes each kind of call twice, with her own client and through an agent. Then Bob writes all keys, and her
fourth link heals. Only her deletions of the keys that Bob also touches may still win, for the promised time.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Final, NamedTuple

from quorumcache.client import Client
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.testing.behaviours import RefusesEverything
from sim.product.whole.hazards import cut_off
from sim.product.world.agents import SimulatedAgent
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Stage

_SECONDS: Final = 16
_TIMEOUT_S: Final = 0.2
#: Bob's writes have ended when Ada's link heals.
_HEALS_AFTER_S: Final = 1.5


class _Kind(NamedTuple):
    """Ada's call, and what Bob does to its key."""

    namespace: str
    call: Callable[[Client, str], Awaitable[object]]
    is_touched: bool = False


_MAY_WIN: Final = "delete of a touched key"
_KINDS: Final = {
    "set": _Kind("default", lambda cache, key: cache.set(key, b"ada")),
    "delete": _Kind("default", lambda cache, key: cache.delete(key)),
    "set of a touched key": _Kind("default", lambda cache, key: cache.set(key, b"ada"), is_touched=True),
    _MAY_WIN: _Kind("default", lambda cache, key: cache.delete(key), is_touched=True),
    "exact set": _Kind("exact", lambda cache, key: cache.set(key, b"ada")),
    "exact delete": _Kind("exact", lambda cache, key: cache.delete(key)),
    "deletion of a counter": _Kind("counters", lambda cache, key: cache.counter(key).delete()),
}


async def _write_later(client: Client, key: str, kind: _Kind) -> None:
    cache = client.namespace(kind.namespace)
    await (cache.counter(key).add(1) if kind.namespace == "counters" else cache.set(key, b"bob"))
    if kind.is_touched:
        await cache.touch(key, "1h")


async def _is_replaced(client: Client, key: str, kind: _Kind) -> bool:
    cache = client.namespace(kind.namespace)
    if kind.namespace == "counters":
        return await cache.counter(key).value() != 1
    return bool(await cache.get(key) != b"bob")


async def play_late_writes(stage: Stage) -> None:
    """Give the verdict `late-writes`."""
    cluster = Cluster(stage, "late", has_real_times=True)
    await cluster.recovered()
    configuration = cluster.signed.configuration
    usual_bound_us = 2 * configuration.max_skew_us
    bound_us = 2 * configuration.op_time_us + usual_bound_us
    ada, bob = stage.process("ada"), stage.process("bob")
    agent = SimulatedAgent(cluster, partial(stage.process, "agent of ada"))
    liar = cluster.nodes[0].machine
    ended: dict[str, tuple[str, int]] = {}  # key -> its kind, and when Ada's last call ended

    async def call_twice(client: Client, key: str, name: str) -> None:
        hasty = client.namespace(_KINDS[name].namespace, call_timeout=_TIMEOUT_S)
        for _ in range(2):
            with suppress(OutcomeUnknown, Unavailable):
                await _KINDS[name].call(hasty, key)
            ended[key] = name, stage.world.now_us

    async def write_and_leave() -> None:
        await asyncio.sleep(1)  # The agent starts.
        clients = {"own": cluster.client(), "agent": agent.worker()}
        for client in clients.values():
            await client.__aenter__()  # It stays open, so its writes continue.
            await client.namespace("exact").set("first", b"")
        liar.behaviour = RefusesEverything(liar.key.sign)
        for process in (ada, agent.process):
            cut_off(stage, process, cluster.nodes[-1:], round((_SECONDS + _HEALS_AFTER_S) * 1e6))
        for second in range(_SECONDS):
            calls = (call_twice(clients[way], f"{name} {way} {second}", name) for way in clients for name in _KINDS)
            await asyncio.gather(asyncio.sleep(1), *calls)

    async def overwrite_and_check() -> None:
        began_us = stage.world.now_us
        async with cluster.client() as client:
            await asyncio.gather(*(_write_later(client, key, _KINDS[name]) for key, (name, _) in ended.items()))
            await asyncio.sleep(bound_us / 1e6)
            for key, (name, at_us) in ended.items():
                is_replaced = await _is_replaced(client, key, _KINDS[name])
                late_us = began_us - at_us
                text = f"Ada's {name} undoes Bob's write, which began {late_us / 1e6:.1f} s after her call had ended"
                if is_replaced and late_us > configuration.op_time_us:
                    stage.report.event(text, "late writes that won after op_time")
                is_late = late_us > (bound_us if name == _MAY_WIN else usual_bound_us)
                stage.report.verdict("late-writes", text if is_replaced and is_late else "")

    await stage.run_in(ada, write_and_leave)
    await stage.run_in(bob, overwrite_and_check)
    ada.kill()
    agent.stop()
    liar.behaviour = None
