"""Nodes are full from the start, and fail one at a time. The operator goes on whenever all say that they are ready.

The checker knows from the calls alone which keys have to last, and makes no exception for them. These are the values
that visitors keep reading, and all merged and exact data, used or not. The pages around them may go.
In the default database of a gateway, pages and sessions are both exact, and the gateway evicts them.

Checkers `in-use` and `ready`: full nodes of different sizes lose no key in use and no merged data. They hold all of
these once they are ready. In `redis-in-use`, the nodes have one size, a gateway evicts, and no command may fail. There,
a liar begins once the nodes are ready.
"""

import asyncio
import itertools
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple

from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.model import slot_of
from quorumcache.core.node.state import NodeLimits
from quorumcache.testing.behaviours import BEHAVIOURS
from sim.machines.nodes import Machine, NodeProgram
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Gateways, Words, words
from sim.product.world.stage import HEALING_S_MAX, Stage

_NODE_BYTES: Final = 600 << 10
#: In each step, so many pages arrive, and each session is read. About 50 steps replace the content of a node.
_STEP_S: Final = 0.15
_STEP_PAGES: Final = 4
_PAGE: Final = bytes(1800)
#: Pages of a gateway come back, also while nodes forget their eviction. About half of them fit into a node.
_REDIS_PAGES: Final = 450
_FAULTS_COUNT: Final = 3
#: After these faults, a node still has its state. So another node may lie meanwhile.
_ABSENCES: Final = ("restart", "kill", "hang", "cut")
_LOSSES: Final = ("empty start", "replacement")
_LIES: Final = ("silent", "lying-floor", "stale", "refuses-everything", "wrong-answers")
#: A client finds a returned node within about a second. Until then, that node is still absent for it.
_REDIAL_S: Final = 1.25
_VALUE: Final = b"tea"


class _Kind(NamedTuple):
    """How to write and read the keys of one namespace, and the result of such a read."""

    write: Callable[[Client, str], Awaitable[object]]
    read: Callable[[Client, str], Awaitable[object]]
    result: object


_REGISTER: Final = _Kind(lambda cache, key: cache.set(key, _VALUE), lambda cache, key: cache.get(key), _VALUE)
_KINDS: Final = {
    "default": _REGISTER,
    "exact": _REGISTER,
    "counters": _Kind(lambda cache, key: cache.counter(key).add(7), lambda cache, key: cache.counter(key).value(), 7),
    "sets": _Kind(lambda cache, key: cache.set_(key).add("a"), lambda cache, key: cache.set_(key).contains("a"), True),
    "maps": _Kind(
        lambda cache, key: cache.map_(key).set("a", _VALUE), lambda cache, key: cache.map_(key).get("a"), _VALUE
    ),
    "carts": _Kind(
        lambda cache, key: cache.siblings(key, merge=max).write(_VALUE),
        lambda cache, key: cache.siblings(key, merge=max).value(),
        _VALUE,
    ),
}


class _Site:
    """The application. It runs in the director, so it never fails."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._report = cluster.stage.report
        self._cache = cluster.client()
        self._pages = (f"page{number}" for number in itertools.count())
        self._sessions: list[str] = []
        #: The namespace and name of each key that has to last.
        self.lasting: list[tuple[str, str]] = []
        #: Visitors read under this lock, so that the director can hold them back.
        self.reading = asyncio.Lock()

    @property
    def is_full(self) -> bool:
        """Whether pages have been evicted."""
        return all(node.node.slots.evictor.evicted_count for node in self._cluster.nodes)

    async def add_pages(self, count: int) -> None:
        """Store pages. Most are popular for a moment, so that they compete with the sessions."""
        keys = list(itertools.islice(self._pages, count))
        await self._cache.set_many(dict.fromkeys(keys, _PAGE))
        for _ in range(2):
            await self._cache.get_many(keys[count // 4 :])

    async def serve(self) -> None:
        """Add pages and use the sessions, until the task is cancelled. Only the first visitor uses its other keys."""
        for step in itertools.count():
            await asyncio.gather(self.add_pages(_STEP_PAGES), asyncio.sleep(_STEP_S))
            sessions = [("default", name) for name in self._sessions]
            async with self.reading:
                await self.check(sessions + self.lasting[step % len(_KINDS) :][:1])

    async def arrive(self) -> None:
        """Let a visitor write one key of each type."""
        name = f"visitor{len(self._sessions)}"
        await asyncio.gather(*(kind.write(self._cache.namespace(space), name) for space, kind in _KINDS.items()))
        self._sessions.append(name)
        self.lasting += [(space, name) for space in _KINDS]
        for _ in range(2):
            await self.check([("default", name)])

    async def check(self, keys: list[tuple[str, str]]) -> None:
        """Read `keys`, and give a verdict on each."""
        results = await asyncio.gather(*(_KINDS[space].read(self._cache.namespace(space), key) for space, key in keys))
        for (space, key), found in zip(keys, results, strict=True):
            self._report.verdict("in-use", "" if found == _KINDS[space].result else f"{key} of {space} is {found!r}")


class _RedisSite(_Site):
    """The same application as a client of a gateway's default database."""

    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self._gateways = Gateways(cluster, ["app"], maxmemory_policy="allkeys-lru")
        draw = cluster.stage.world.random("pages")
        self._pages = (f"page{draw.randrange(_REDIS_PAGES)}" for _ in itertools.count())

    @property
    def is_full(self) -> bool:
        return bool(self._gateways.evicted_count)

    async def add_pages(self, count: int) -> None:
        await self._expect(b"OK", [words("SET", key, _PAGE) for key in itertools.islice(self._pages, count)])

    async def serve(self) -> None:
        while True:
            await asyncio.gather(self.add_pages(_STEP_PAGES), self.check(self.lasting), asyncio.sleep(_STEP_S))

    async def arrive(self) -> None:
        await self._expect(b"OK", [words("SET", name := f"visitor{len(self.lasting)}", _VALUE)])
        self.lasting.append(("exact", name))

    async def check(self, keys: list[tuple[str, str]]) -> None:
        await self._expect(_VALUE, [words("GET", key) for _, key in keys])

    async def _expect(self, expected: bytes, commands: list[Words]) -> None:
        replies = await (await self._gateways.pick()).call(commands)
        for command, reply in zip(commands, replies, strict=True):
            self._report.verdict("in-use", "" if reply == expected else f"{command[:2]} has the reply {reply!r}")


def _is_ready(node: NodeProgram, now_us: int) -> bool:
    """Return the node's own word, as `admin wait` reads it."""
    lifecycle = node.lifecycle
    has_stranded_keys = lifecycle.anti_entropy is not None and lifecycle.anti_entropy.stranded.confirmed
    return node.is_recovered and not has_stranded_keys and not lifecycle.why_behind(now_us)


async def _check_ready(cluster: Cluster, site: _Site) -> None:
    """Wait until the correct nodes say that they are ready. Then each has to hold all keys that have to last."""
    stage = cluster.stage
    correct = [node for node in cluster.nodes if node.machine.behaviour is None]
    for _ in range(round(HEALING_S_MAX / _STEP_S)):
        await asyncio.sleep(_STEP_S)
        if all(_is_ready(node, stage.world.now_us) for node in correct):
            break
    else:
        stage.report.verdict("ready", f"the nodes are not ready after {HEALING_S_MAX:g} s")
    stage.report.event("all nodes are ready")
    for node, (space, key) in itertools.product(correct, site.lasting):
        is_stored = slot_of(space.encode(), key.encode()) in node.node.slots.current
        stage.report.verdict("ready", "" if is_stored else f"{node.process.name} is ready without {key} of {space}")


async def _fail(cluster: Cluster, number: int, fault: str, duration_us: int) -> None:
    stage = cluster.stage
    node = cluster.nodes[number]
    stage.report.event(f"node {number}: {fault}", f"faults of full nodes: {fault}")
    if fault == "replacement":
        await cluster.replace([number])
    elif fault == "hang":
        stage.pause(node.process, duration_us)
        await asyncio.sleep(duration_us / 1e6)
    elif fault == "cut":
        stage.network.partition(duration_us, lambda one, other: one == node.process.name)
        await asyncio.sleep(duration_us / 1e6)
        node.lifecycle.note_away(stage.world.now_us)  # A real node notices this by its pings.
    else:
        if fault == "restart":
            node.lifecycle.save_order()
        await cluster.stop([number], duration_us, Machine.wipe if fault == "empty start" else lambda machine: None)


async def run(stage: Stage, *, has_gateway: bool = False) -> None:
    """Check that no key in use gets lost, and that "ready" is true and comes."""
    draw = stage.world.random("workload")
    is_lying = stage.plan.node_fault == "lying"
    sizes = [_NODE_BYTES * draw.choice((4, 4, 4, 5, 6)) // 4 for _ in range(4)]
    # A gateway cannot tell one small node from a liar, so it needs nodes of one size.
    limits = [NodeLimits(bytes_max=sizes[0] if has_gateway else size) for size in sizes]
    cluster = Cluster(stage, more=[NamespaceInfo("carts", type="siblings")], limits=limits)
    site = _RedisSite(cluster) if has_gateway else _Site(cluster)
    while not site.is_full:
        await asyncio.gather(site.add_pages(4 * _STEP_PAGES), asyncio.sleep(_STEP_S / 2))
    await site.arrive()
    serving = stage.spawn(site.serve())
    liar, *numbers = draw.sample(range(len(cluster.nodes)), 1 + _FAULTS_COUNT)
    machine = cluster.nodes[liar].machine
    for number in numbers:
        duration_s = draw.uniform(2, 5)
        fault = draw.choice(_LOSSES if stage.plan.node_fault == "wiped" else _ABSENCES)
        failing = stage.spawn(_fail(cluster, number, fault, round(duration_s * 1e6)))
        for _ in range(2):
            await asyncio.sleep(duration_s / 3)
            await site.arrive()
        await failing
        if is_lying and has_gateway:  # Only all of its peers together can repair a node that is full of exact keys.
            await _check_ready(cluster, site)
        if is_lying:  # The liar has confirmed the writes that the node missed, and now does not help it.
            async with site.reading:  # Visitors meet one fault at a time.
                machine.behaviour = BEHAVIOURS[draw.choice(_LIES)](machine.key.sign)
                stage.report.event(f"node {liar} lies: {machine.behaviour.name}", "lies")
                await asyncio.sleep(_REDIAL_S)
        await _check_ready(cluster, site)
        await site.check(site.lasting)
        if is_lying:
            break
    machine.behaviour = None
    if not serving.cancel():
        serving.result()
