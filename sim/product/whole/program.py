"""A user's process, with a client whose options the seed draws."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property, partial
from typing import Any, TypeVar

from quorumcache.client import Client, DataKeys
from quorumcache.errors import QuorumCacheError
from sim.product.whole.records import Records
from sim.product.world.agents import SimulatedAgent
from sim.product.world.cluster import DATA_SECRETS, Cluster
from sim.product.world.environment import FastKey
from sim.product.world.process import Process

T = TypeVar("T")


class _Trace:
    def operation(self, name: str, namespace: str, keys: int) -> AbstractContextManager[Callable[[str], None]]:
        return nullcontext(lambda outcome: None)


class Program:
    """A process that writes with the key called `writer`. Use its clients only in that process."""

    def __init__(self, records: Records, writer: str | None, cluster: Cluster | None = None) -> None:
        self.writer = writer
        self.process = records.stage.process(f"python{next(records.numbers)}")
        self.is_closed = False
        self._cluster = cluster or records.cluster
        self._draw = draw = records.draw
        self._kept: dict[object, Any] = {}
        #: The time to live of calls that give none.
        self.ttl_s = draw.choice((None, None, None, 5000))
        self._options: dict[str, Any] = {
            "key": writer and FastKey(writer),
            "namespace": draw.choice((None, "exact")),
            "serializer": draw.choice(("bytes", "json")),
            **draw.choice(({"timeout": 2}, {"connect_timeout": 10})),
            "call_timeout": draw.choice((None, None, 3)),
            "compress": draw.random() < 0.5,
            "data_keys": DataKeys(draw.sample(DATA_SECRETS, 2)),
            "strict": True,
            "verify": records.stage.world.random("verify").random() < 0.2,
            "outage_loaders_max": draw.choice((1, 16)),
        }
        self._agent: SimulatedAgent | None = None
        if records.has_agents and writer and cluster is None:
            self._use_agent(records, writer)

    def _use_agent(self, records: Records, writer: str) -> None:
        if writer not in records.agents:
            new_process = partial(records.stage.process, f"agent of {writer}")
            records.agents[writer] = SimulatedAgent(self._cluster, new_process, writer, verify=self._options["verify"])
        self._agent = self._options["agent"] = records.agents[writer]
        for name in ("key", "compress", "data_keys", "verify"):
            del self._options[name]

    def victim(self) -> Process:
        """Return the process for a fault during the next call: its own, or that of its agent."""
        return self._agent.process if self._agent and self._draw.random() < 0.5 else self.process

    @property
    def is_ready(self) -> bool:
        """Whether it can make a call."""
        return not (self.is_closed or self.process.is_stopped)

    @property
    def lacks_two_nodes(self) -> bool:
        """Whether a node still recovers, while its client pauses before it dials a node again. Reads may then miss."""
        client = self._agent.client if self._agent else vars(self).get("client")
        if client is None or not self.is_ready or all(node.is_recovered for node in self._cluster.nodes):
            return False
        engine = client._operations.connection.engine
        return engine.is_open and bool(engine.unreachable)

    @cached_property
    def client(self) -> Client:
        """The client, which connects at its first call."""
        return self._cluster.adopt(Client(None if self._agent else self._cluster.signed, **self._options))

    async def connect(self) -> Client:
        """Return a further client."""
        return self._cluster.adopt(await Client.connect(None if self._agent else self._cluster.signed, **self._options))

    async def enter(self) -> None:
        """Begin an `async with` statement, in which transactions answer early. A failure closes the client."""
        try:
            await self.client.__aenter__()
        except QuorumCacheError:
            self.is_closed = True

    async def close(self) -> None:
        """Close the client, whatever it is doing."""
        self.is_closed = True
        await self.client.close()

    def within(self, space: str) -> Client:
        """Return the client for a namespace."""
        choice = self._draw.choice
        timeouts: list[dict[str, Any]] = [{}, {}, {"timeout" if self.process.number % 2 else "call_timeout": 0.3}]
        return self.kept(
            space,
            lambda: self.client.namespace(
                space,
                serializer="bytes",
                ttl=self.ttl_s,
                **choice(timeouts),
                attempts=choice((None, 3)),
                trace=choice((None, None, _Trace())),
                strict=choice((None, True)),
            ),
        )

    def kept(self, name: object, make: Callable[[], T]) -> T:
        """Return the program's object called `name`. The first call makes it."""
        if name not in self._kept:
            self._kept[name] = make()
        found: T = self._kept[name]
        return found
