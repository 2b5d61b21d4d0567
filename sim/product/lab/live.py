"""A cluster that lives between the actions of a person, with two writers and a reader of one key."""

from __future__ import annotations

import asyncio
import atexit
from collections import deque
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, Self

from quorumcache.client import Client
from quorumcache.core.model import SALT_BYTES, slot_of
from quorumcache.core.types.siblings import visible
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.testing.behaviours import BEHAVIOURS
from quorumcache.testing.false_replies import entries_at
from sim.product.user.simulation import NODE_NAMES, SimulatedCluster, Simulation
from sim.settings import BadSetting

#: The kinds of keys, each with the way in which it settles a collision.
KEY_KINDS: Final = {"plain": "the later value wins", "siblings": "both values stay"}
_LAB_KEY: Final = "note"
_LAB_WRITERS: Final = ("Ada", "Bob")
_CALLS_SHOWN_MAX: Final = 40
#: After each action, clients get this much time to notice it.
_NOTICE_S: Final = 0.3


class TimedCall(NamedTuple):
    """A read or a write, with its result in words."""

    kind: str
    latency_ms: float
    result: str
    has_failed: bool


class NodeView(NamedTuple):
    """The state of a node, and the values that it really holds for the key."""

    is_stopped: bool
    is_cut: bool
    lie: str
    lies_told: int
    holds: str


class LiveCluster:
    """Four nodes on virtual time, which passes only during an action. Each action ends with a read."""

    def __init__(self, seed: int = 0) -> None:
        self.kind = "plain"
        self.calls: deque[TimedCall] = deque(maxlen=_CALLS_SHOWN_MAX)
        self._simulation = Simulation(seed, SimulatedCluster(_LAB_WRITERS, None))
        self._clients: dict[str | None, Client] = {}
        self._round = 0
        self._is_closed = False
        atexit.register(self.close)  # The garbage collector cannot unwind tasks.
        self._act(self._simulation.start, self._connect)

    @property
    def nodes(self) -> dict[str, NodeView]:
        """For each node's name: `is_stopped`, `is_cut`, `lie`, `lies_told`, and the values that it `holds`."""
        return {name: self._view_of(name) for name in NODE_NAMES}

    def stop(self, node: str, is_stopped: bool = True) -> None:
        """Stop a node such as "n0". With False, start it again with its disk."""
        simulation = self._simulation
        if self._view_of(node).is_stopped != is_stopped:
            self._act(simulation.nodes[node].process.kill if is_stopped else lambda: simulation.start(node))

    def cut(self, node: str, is_cut: bool = True) -> None:
        """Cut a node off from all others. With False, connect it again."""
        network = self._simulation.network
        if self._view_of(node).is_cut != is_cut:
            self._act(lambda: network.cut_off.add(node) if is_cut else network.mend(node, loses=True))

    def lie(self, node: str, lie: str) -> None:
        """Let a node tell a lie such as "stale", or be "honest"."""
        if lie not in BEHAVIOURS:
            raise BadSetting(f"there is no lie {lie!r:.40}; choose from {', '.join(BEHAVIOURS)}")
        if self._view_of(node).lie != lie:
            self._act(lambda: self._simulation.let_lie(node, lie))

    def use(self, kind: str) -> None:
        """Turn to the "plain" key, or to the one with "siblings"."""
        if kind not in KEY_KINDS:
            raise BadSetting(f"there is no kind of key {kind!r:.40}; choose from {', '.join(KEY_KINDS)}")
        if kind != self.kind:
            self.kind = kind
            self._act()

    def write(self) -> None:
        """Let one writer replace the value."""
        self._act(work=lambda: self._write_at_once(_LAB_WRITERS[:1]))

    def collide(self) -> None:
        """Let both writers replace the value at the same moment."""
        self._act(work=lambda: self._write_at_once(_LAB_WRITERS))

    def read(self) -> str:
        """Return the reader's result in words."""
        self._act()
        return self.calls[-1].result

    def wait(self) -> None:
        """Let ten seconds pass, in which nodes repair each other."""
        self._act(work=lambda: asyncio.sleep(10))

    def close(self) -> None:
        """End the nodes and clients."""
        self._is_closed = True
        atexit.unregister(self.close)
        with self._simulation.running():
            self._simulation.end()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def _act(
        self, change: Callable[[], None] = lambda: None, work: Callable[[], Awaitable[None]] | None = None
    ) -> None:
        async def action() -> None:
            if work is not None:
                await work()
            await asyncio.sleep(_NOTICE_S)
            await self._time("read", self._read())

        if self._is_closed:
            raise BadSetting("this cluster is closed: make another one")
        simulation = self._simulation
        with simulation.running():
            simulation.idleness.end()
            change()
            task = simulation.loop.create_task(action())
            while not task.done():
                simulation.world.run_until(simulation.world.next_us)
                if simulation.errors:
                    raise simulation.errors.pop()
            task.result()

    async def _connect(self) -> None:
        for writer in (*_LAB_WRITERS, None):
            self._clients[writer] = await self._simulation.cluster.client(writer, serializer="str", strict=True)
        await self._write_at_once(_LAB_WRITERS[:1])

    async def _write_at_once(self, writers: tuple[str, ...]) -> None:
        all_have_read = asyncio.Barrier(len(writers))

        async def write(client: Client, value: str) -> str:
            if self.kind == "plain":
                await client.set(_LAB_KEY, value)
                return value
            try:
                found = await client.siblings(_LAB_KEY).read()
            finally:
                await all_have_read.wait()
            await client.siblings(_LAB_KEY).write(value, found.context)
            return value

        self._round += 1
        await asyncio.gather(*(self._time("write", write(self._clients[by], f"{by} {self._round}")) for by in writers))

    async def _read(self) -> str:
        reader = self._clients[None]
        if self.kind == "plain":
            return str(await reader.get(_LAB_KEY, _in_words([])))
        return _in_words(await reader.siblings(_LAB_KEY).values())

    async def _time(self, kind: str, call: Awaitable[str]) -> None:
        began_s = self._simulation.loop.time()
        try:
            result, has_failed = await call, False
        except (Unavailable, OutcomeUnknown) as error:
            result, has_failed = type(error).__name__, True
        self.calls.append(TimedCall(kind, 1000 * (self._simulation.loop.time() - began_s), result, has_failed))

    def _view_of(self, name: str) -> NodeView:
        if name not in NODE_NAMES:
            raise BadSetting(f"there is no node {name!r:.40}; choose from {', '.join(NODE_NAMES)}")
        program = self._simulation.nodes[name]
        if self.kind == "plain":
            held = [entry.salted for entry in entries_at(program.node, slot_of(b"default", _LAB_KEY.encode()))]
        else:
            fields = entries_at(program.node, self._clients[None].siblings(_LAB_KEY)._base)[1:]
            by_header = {entry.header: entry.salted for entry in fields}
            held = [by_header[header] for header in visible(by_header)]
        behaviour = program.machine.behaviour
        return NodeView(
            program.process.is_dead,
            name in self._simulation.network.cut_off,
            *((behaviour.name, behaviour.told) if behaviour else ("honest", 0)),
            _in_words([salted[SALT_BYTES:].decode(errors="replace") for salted in held]),
        )


def _in_words(values: list[str]) -> str:
    return " + ".join(sorted(values)) or "nothing"
