"""A writer's calls reach only some nodes. Its key is revoked or rotated, and a node fails. No key may be blocked.

Checkers `no-blocked-key` and `revocation`: each key works with one node down, and no read, copy or listing shows a
revoked exact value. They make no exception.
"""

import asyncio
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Final, NamedTuple

from quorumcache.client import Client
from quorumcache.client.near_cache import NearCache
from quorumcache.core import messages as m
from quorumcache.core.config import amend
from quorumcache.core.model import header_writer
from quorumcache.core.node.node import Node
from quorumcache.errors import OutcomeUnknown, PermissionDenied, Unavailable
from quorumcache.testing.behaviours import Behaviour
from sim.machines.environment import FastKey
from sim.product.plan import OP_TIME_US
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Stage

_CHECKER: Final = "no-blocked-key"
_OP_TIME_S: Final = OP_TIME_US / 1e6
_KINDS: Final = ("counter", "set", "map", "exact")
_CALLS: Final = ("create", "change", "delete", "expire")
_THEIRS: Final = b"of the writer that leaves"
_LONG_S: Final = 3600
#: Each key has to work within this many tries. A try may fail because it finishes an abandoned write.
_TRIES: Final = 3
#: Nodes reap ended keys within this many op_times.
_REAPING_OP_TIMES: Final = 12


class Key(NamedTuple):
    """A key of one of `_KINDS`, with one of `_CALLS` that the leaving writer makes, and the time that it may give."""

    kind: str
    call: str
    name: str
    ttl_s: float = _LONG_S


class _Interrupting(Behaviour):
    """A correct node that gets no `lost` requests from the writer that leaves. Its shards are too busy to compare."""

    def __init__(self, sign: Callable[[bytes], bytes], lost: tuple[type[m.Request], ...]) -> None:
        super().__init__(sign)
        self._lost = lost
        self.missed: list[m.Request] = []

    def answer(self, node: Node, request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply | None:
        is_lost = isinstance(request, self._lost) and client == FastKey("leaked").public
        self.missed += [request] * is_lost
        return None if is_lost or isinstance(request, m.ShardSums) else node.handle(request, now_us, client)


async def write(client: Client, key: Key, call: str = "change", value: bytes = b"of the others") -> None:
    """Make a call that changes the key. A set or map gets `value` as a name."""
    ttl = _LONG_S if call == "create" else None
    if key.kind == "exact":
        exact = client.namespace("exact")
        await (exact.delete(key.name) if call == "delete" else exact.set(key.name, value, ttl=ttl))
    elif call in ("delete", "expire"):
        handle = {"counter": client.counter, "set": client.set_, "map": client.map_}[key.kind](key.name)
        await (handle.delete() if call == "delete" else handle.expire(key.ttl_s))
    elif key.kind == "counter":
        await client.counter(key.name, ttl=ttl).add()
    elif key.kind == "set":
        await client.set_(key.name, ttl=ttl).add(value.decode())
    else:
        await client.map_(key.name, ttl=ttl).set(value.decode(), value)


async def _read(client: Client, key: Key) -> object:
    if key.kind == "exact":
        return await client.namespace("exact", strict=True).get(key.name)
    if key.kind == "counter":
        return await client.counter(key.name).snapshot()
    return await (client.set_ if key.kind == "set" else client.map_)(key.name).snapshot()


async def interrupt(
    cluster: Cluster, keys: Collection[Key], reached: Collection[int], *, locks: bool = False
) -> list[m.Request]:
    """Let a process begin the calls of `keys`, and die. Return the requests that nodes have missed.

    Only the nodes `reached` get its commits, or its `locks`.
    """
    stage = cluster.stage
    lost: tuple[type[m.Request], ...] = (m.Commit, m.CommitAll, *((m.Lock, m.LockAll) if locks else ()))
    nodes = [_Interrupting(x.machine.key.sign, () if at in reached else lost) for at, x in enumerate(cluster.nodes)]
    for node, behaviour in zip(cluster.nodes, nodes, strict=True):
        node.machine.behaviour = behaviour

    async def call(client: Client, key: Key) -> None:
        with suppress(OutcomeUnknown, Unavailable, PermissionDenied):
            await write(client, key, key.call, _THEIRS)

    async def begin() -> None:
        client = cluster.client("leaked")
        await asyncio.gather(*(_read(client, key) for key in keys))
        await asyncio.wait([asyncio.ensure_future(call(client, key)) for key in keys], timeout=_OP_TIME_S / 8)

    await stage.run_in(process := stage.process("leaver"), begin)
    stage.kill(process)
    return [request for each in nodes for request in each.missed]


async def _failure_of(work: Callable[[], Awaitable[object]], tries: int) -> str:
    """Return the last error, if `work` fails in all `tries`."""
    try:
        await work()
    except (OutcomeUnknown, Unavailable) as error:
        if tries == 1:
            return repr(error)
        await asyncio.sleep(_OP_TIME_S)
        return await _failure_of(work, tries - 1)
    return ""


async def _check_keys(stage: Stage, client: Client, keys: list[Key], *, is_revoked: bool) -> None:
    async def use(key: Key) -> None:
        if await _read(client, key) == _THEIRS and is_revoked:
            stage.report.verdict("revocation", f"{key.name} has the value of the revoked writer")
        await write(client, key)

    failures = await asyncio.gather(*(_failure_of(partial(use, key), _TRIES) for key in keys))
    failed = [(key, failure) for key, failure in zip(keys, failures, strict=True) if failure]
    stage.report.verdict(_CHECKER, f"{len(failed)} keys are blocked: {failed[:3]}" if failed else "")


async def _check_ended(stage: Stage, client: Client, keys: list[Key]) -> None:
    """Delete counters, and read them while the nodes reap them."""
    await asyncio.gather(*(write(client, key, "delete") for key in keys))
    for _ in range(4 * _REAPING_OP_TIMES):
        failures = await asyncio.gather(*(_failure_of(client.counter(key.name).value, 1) for key in keys))
        stage.report.verdict(_CHECKER, next((f"a deleted counter fails: {each}" for each in failures if each), ""))
        await asyncio.sleep(_OP_TIME_S / 4)


async def _check_gone(stage: Stage, client: Client, near: NearCache, *, is_revoked: bool) -> None:
    """Check a complete value of the writer: it stays after a rotation, and goes after a revocation."""
    exact = client.namespace("exact")
    is_listed = "theirs" in [key async for key in exact.keys("theirs")]
    seen = (await exact.get("theirs") is not None, await near.get("theirs") is not None, is_listed)
    stage.report.verdict("revocation", f"a read, a copy and a listing show {seen}" if is_revoked in seen else "")


async def run(stage: Stage) -> None:
    """Check that each key works with one node down, and that nobody reads a revoked value."""
    stage.plan = replace(stage.plan, node_fault="correct", latency_us=min(stage.plan.latency_us, 1000))
    cluster = Cluster(stage)
    draw = stage.world.random("workload")
    is_revoked = draw.random() < 0.7
    down = draw.randrange(len(cluster.nodes))
    others = [number for number in range(len(cluster.nodes)) if number != down]
    waves = [[Key(*each, f"{wave} {' '.join(each)}") for each in product(_KINDS, _CALLS)] for wave in range(4)]
    keys = [key for wave in waves for key in wave]
    in_app = partial(stage.run_in, stage.process("app"))

    async def prepare() -> tuple[Client, NearCache]:
        client = cluster.client()
        near = client.namespace("exact").near(staleness=0)
        await asyncio.gather(*(write(client, key) for key in keys if key.call != "create"))
        await cluster.client("leaked", "exact").set("theirs", _THEIRS)
        assert [await near.get("theirs") for _ in range(3)] == [_THEIRS] * 3
        return client, near

    await cluster.recovered()
    client, near = await in_app(prepare)
    if is_down_early := draw.random() < 0.3:
        stage.kill(cluster.nodes[down].process)
    await interrupt(cluster, waves[0], draw.sample(others, 1))
    await interrupt(cluster, waves[1], draw.sample(range(len(cluster.nodes)), draw.randint(0, 3)), locks=True)
    await asyncio.sleep(draw.uniform(2, 6) * _OP_TIME_S)
    await interrupt(cluster, waves[2], draw.sample(others, 2))
    await interrupt(cluster, waves[3], draw.sample(others, 1))
    leave = amend.revoke_writer if is_revoked else partial(amend.rotate_key, key=FastKey("new").public)
    await cluster.change(lambda last: leave(last, "leaked"))
    stage.report.event(f"the writer is {'revoked' if is_revoked else 'rotated'}", "revocations" * is_revoked)
    for node in cluster.nodes:
        node.machine.behaviour = None
    await in_app(partial(_check_gone, stage, client, near, is_revoked=is_revoked))
    await asyncio.sleep(draw.choice((2, 10)) * _OP_TIME_S)
    if not is_down_early:
        stage.kill(cluster.nodes[down].process)
    await in_app(partial(_check_keys, stage, client, keys, is_revoked=is_revoked))
    await in_app(partial(_check_ended, stage, client, [key for key in keys if key.kind == "counter"]))
    await cluster.stop([down], 0, lambda machine: None)
    await asyncio.sleep(_REAPING_OP_TIMES * _OP_TIME_S)
    left = [
        x for node in cluster.nodes for x in node.exact_entries.values() if header_writer(x) == FastKey("leaked").public
    ]
    stage.report.verdict("revocation", f"nodes keep {len(left)} revoked entries" if left and is_revoked else "")
