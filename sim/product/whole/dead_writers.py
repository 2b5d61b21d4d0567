"""Ends some runs with writers that die amid a transaction or a pipeline, while clients with a read-only key follow.

Each writer has two keys of its own, and dies after a drawn number of messages. Afterwards no writer may come back, or
one that is idle: a gateway, an agent, or a Python client that has made a transaction.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from aiohttp import WSMsgType

from quorumcache.client import Client, Mirror, Transaction, Watch, WatchEvent
from quorumcache.core.config.first import READER_NAME
from quorumcache.errors import Unavailable
from sim.machines.network import Network
from sim.machines.process import Process
from sim.product.plan import OP_TIME_US
from sim.product.world.agents import SimulatedAgent
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Error, Gateways, words
from sim.product.world.stage import Died, Stage

_OP_S: Final = OP_TIME_US / 1e6
_KINDS: Final = ("blind", "other read", "expiring", "pipeline")
_CASES_OF_KIND: Final = 5
#: A whole transaction with its release takes about so many messages.
_MESSAGES_MAX: Final = 60
#: The readers have so many op_times after the last death.
_BOUND: Final = 6
_OLD, _NEW = b"old", b"new"

#: A process, and a function that writes in it and returns whether that was confirmed.
_Writer = tuple[Process, Callable[[], Awaitable[bool]]]


@dataclass
class _Case:
    """One writer. In the kind `expiring`, the old value of its first key expires after its death."""

    kind: str
    prefix: str
    messages_left: int
    is_confirmed: bool = False

    @property
    def keys(self) -> list[str]:
        return [f"{self.prefix}a", f"{self.prefix}b"]

    @property
    def old(self) -> list[bytes | None]:
        return [None if self.kind == "expiring" else _OLD, _OLD]

    async def change(self, transaction: Transaction) -> None:
        if self.kind != "blind":
            await transaction.get(self.keys[0] if self.kind == "expiring" else f"{self.prefix}other")
        for key in self.keys:
            transaction.set(key, _NEW)


class DeadWriters:
    """Gives the verdict `dead-writers`."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._cluster = Cluster(stage, "marks")
        draw = stage.world.random("dead writers")
        self._cases = [
            _Case(kind, f"{kind}:{number}:", draw.randint(1, _MESSAGES_MAX))
            for kind in _KINDS
            for number in range(_CASES_OF_KIND)
        ]
        self._dying: dict[Process, _Case] = {}
        self._heard: dict[Any, Any] = {}

    async def play(self) -> None:
        """Let the writers die, and check the readers."""
        await self._cluster.recovered()
        self._stage.patches.around(Network, "carry")(self._carry)
        writer, reader = (self._cluster.client(name, "exact") for name in ("app", READER_NAME))
        async with writer, reader:
            await writer.set_many({key: _OLD for case in self._cases for key in (*case.keys, f"{case.prefix}other")})
            writes = await asyncio.gather(*map(self._prepare, self._cases))
            expiring = (case.keys[0] for case in self._cases if case.kind == "expiring")
            await writer.set_many(dict.fromkeys(expiring, _OLD), ttl=3 * _OP_S)
            # A key whose expiry stays open makes its whole mirror stale, so each kind has its own.
            mirrors = {kind: await reader.mirror(f"{kind}:").__aenter__() for kind in _KINDS}
            async with reader.watch(values=True) as watch:
                listening = self._stage.spawn(self._listen(watch))
                await asyncio.gather(*map(self._write, self._cases, writes, strict=True))
                await writer.set_many({f"{case.prefix}other": _NEW for case in self._cases})
                await self._start_survivor(writer)
                await asyncio.sleep(_BOUND * _OP_S)
                await asyncio.gather(*(self._check(case, reader, mirrors[case.kind]) for case in self._cases))
                listening.cancel()
            for mirror in mirrors.values():
                mirror.close()

    def _carry(self, carry: Any, network: Network, socket: Any, message: Any, *more: Any) -> None:
        carry(network, socket, message, *more)
        if message.type is WSMsgType.BINARY and (case := self._dying.get(socket.process)) is not None:
            case.messages_left -= 1
            if not case.messages_left:
                socket.process.kill()

    async def _prepare(self, case: _Case) -> _Writer:
        if case.kind == "pipeline":
            gateway = await Gateways(self._cluster, ["app"], scripts=False).pick()
            first, second = (words("SET", key, _NEW) for key in case.keys)

            async def send() -> bool:
                replies = await gateway.call([first, words("GET", f"{case.prefix}other"), second])
                return not any(isinstance(reply, Error) for reply in replies)

            return gateway.process, send
        process = self._stage.process(f"writer {case.prefix}")
        client = await self._stage.run_in(process, lambda: self._cluster.client("app", "exact").__aenter__())

        async def transact() -> bool:
            await client.transact(case.change)
            return True

        return process, partial(self._stage.run_in, process, transact)

    async def _write(self, case: _Case, writer: _Writer) -> None:
        process, write = writer
        self._dying[process] = case
        with suppress(Died):
            case.is_confirmed = await write()
            await asyncio.sleep(_OP_S / 8)  # The release goes on.
        if case.is_confirmed and process.is_dead:
            self._stage.report.event(f"{process.name} dies after its confirmation", "deaths before a release")
        process.kill()

    async def _start_survivor(self, writer: Client) -> None:
        match self._stage.plan.dead_writers:
            case "gateway":
                Gateways(self._cluster, ["app"], scripts=False)
            case "agent":
                SimulatedAgent(self._cluster, partial(self._stage.process, "agent of marks"))
            case "client":
                await writer.transact(lambda transaction: transaction.set("unrelated", b""))

    async def _listen(self, watch: Watch) -> None:
        async for event in watch:
            self._expect(isinstance(event, WatchEvent), "a watch has a gap, although no node has failed")
            if isinstance(event, WatchEvent):
                self._heard[event.key] = event.value

    async def _check(self, case: _Case, reader: Client, mirror: Mirror) -> None:
        shown = {"a watch": [self._heard.get(key, old) for key, old in zip(case.keys, case.old, strict=True)]}
        if not mirror.is_stale:
            shown["a mirror"] = [mirror.get(key) for key in case.keys]
        with suppress(Unavailable):
            shown["get"] = [await reader.get(key) for key in case.keys]
        may_block = self._stage.plan.dead_writers == "alone"
        self._expect(may_block or len(shown) == 3, f"beside a running writer, only {list(shown)} can read {case.keys}")
        is_new = case.is_confirmed or [_NEW, _NEW] in shown.values()
        for name, values in shown.items():
            expected = [_NEW, _NEW] if is_new else case.old
            self._expect(values == expected, f"{name} shows {values} for {case.keys}, and not {expected}")

    def _expect(self, is_right: bool, text: str) -> None:
        self._stage.report.verdict("dead-writers", "" if is_right else text)
