"""A user's process, with a client whose options and set-up the seed draws."""

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property, partial
from typing import Any, cast

from quorumcache.client import Client, DataKeys, SyncClient
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.errors import QuorumCacheError
from sim.machines.environment import FastKey
from sim.machines.process import Process, current
from sim.product.whole.as_async import AsAsync
from sim.product.whole.records import Records
from sim.product.world.agents import SimulatedAgent
from sim.product.world.blocking import ThreadedProcess, finish, is_in_thread
from sim.product.world.cluster import DATA_SECRETS, NAMES_SECRET, Cluster


class _Trace:
    def operation(self, name: str, namespace: str, keys: int) -> AbstractContextManager[Callable[[str], None]]:
        return nullcontext(lambda outcome: None)


class Program:
    """A process that writes with the key called `writer`. Use its clients only in that process.

    Its threads get a `SyncClient`, and its tasks the `Client` inside that.
    """

    def __init__(self, records: Records, writer: str | None, cluster: Cluster | None = None) -> None:
        self.writer = writer
        self._stage = stage = records.stage
        self.process = cast("ThreadedProcess", stage.process(f"python{next(records.numbers)}", kind=ThreadedProcess))
        if writer:
            records.program_writers[self.process.name] = writer
        self.is_closed = False
        self._cluster = cluster or records.cluster
        self._draw = draw = records.draw
        self._kept: dict[object, Any] = {}
        #: For each running call: a function that cancels or interrupts it.
        self._stoppers: dict[object, Callable[[], object]] = {}
        #: Whether it makes its calls from threads.
        self.is_blocking = draw.random() < {"asyncio": 0, "both": 0.5, "blocking": 1}[stage.plan.driver]
        #: The time to live of calls that give none.
        self.ttl_s = draw.choice((None, None, None, 5000))
        self._options: dict[str, Any] = {
            "key": writer and FastKey(writer),
            "namespace": draw.choice((None, "exact")),
            "serializer": draw.choice(("bytes", "json")),
            **draw.choice(({"timeout": 2}, {"connect_timeout": 10})),
            "call_timeout": draw.choice((None, None, 3)),
            "compress": draw.random() < 0.5,
            "data_keys": DataKeys(draw.sample(DATA_SECRETS, 2), names=NAMES_SECRET),
            "strict": True,
            "verify": records.stage.world.random("verify").random() < 0.2,
            "outage_loaders_max": draw.choice((1, 16)),
        }
        self._agent: SimulatedAgent | None = None
        if stage.plan.route == "agent" and writer and cluster is None:
            self._use_agent(records, writer)

    def _use_agent(self, records: Records, writer: str) -> None:
        if writer not in records.agents:
            new_process = partial(records.stage.process, f"agent of {writer}")
            records.agents[writer] = SimulatedAgent(self._cluster, new_process, writer, verify=self._options["verify"])
        self._agent = self._options["agent"] = records.agents[writer]
        for name in ("key", "compress", "data_keys", "verify"):
            del self._options[name]

    @property
    def connected(self) -> Process:
        """The process that talks to the nodes: its own, or that of its agent."""
        return self._agent.process if self._agent else self.process

    def victim(self) -> Process:
        """Return the process for a fault during the next call."""
        return self._draw.choice((self.process, self.connected))

    @property
    def is_ready(self) -> bool:
        """Whether it can make a call."""
        return not (self.is_closed or self.process.is_stopped)

    @property
    def lacks_two_nodes(self) -> bool:
        """Whether a read may miss, because one node lies or recovers while a connection stalls.

        Beside a recovering node, a connection that waits to be dialled counts too.
        """
        client = self._agent.client if self._agent else self._kept.get("client")
        is_recovering = not all(node.is_recovered for node in self._cluster.nodes)
        if client is None or not self.is_ready or not (is_recovering or self._stage.plan.node_fault == "lying"):
            return False
        engine = operations_of(getattr(client, "_twin", client)).connection.engine
        late_until_us = self._stage.network.late_until_us
        pairs = (frozenset((self.connected.name, node.process.name)) for node in self._cluster.nodes)
        is_stalled = any(late_until_us.get(pair, 0) > self._stage.world.now_us for pair in pairs)
        return engine.is_open and (is_stalled or (is_recovering and bool(engine.unreachable)))

    @cached_property
    def site(self) -> Process:
        """A second event loop of this process, as a site has beside the thread of its cache's client."""
        site = self._stage.process(self.process.name, self.process.offset_us)
        site.number, site.warnings = self.process.number, self.process.warnings
        self.process.on_death.append(site.kill)
        return site

    # --- clients ---

    @property
    def client(self) -> Client:
        """The client, which connects at its first call."""
        return _for_caller(self.kept("client", self.new_client))

    def new_client(self, cluster: Cluster | None = None) -> SyncClient:
        """Return a further blocking client, perhaps of another cluster."""
        if cluster is None:
            client = SyncClient(None if self._agent else self._cluster.signed, **self._options)
        else:
            client = SyncClient(cluster.signed, key=FastKey("app"), strict=True)
        client._thread._own.loop = self.process  # The caller may be another loop of the process.
        self._cluster.adopt(client._twin, self.process)
        return client

    async def connect(self) -> Client:
        """Return a further client."""
        return self._cluster.adopt(await Client.connect(None if self._agent else self._cluster.signed, **self._options))

    def within(self, space: str) -> Client:
        """Return the client for a namespace."""
        return _for_caller(self.blocking_within(space))

    def blocking_within(self, space: str) -> SyncClient:
        """Do `within`, but return the `SyncClient` itself."""
        choice = self._draw.choice
        timeouts: list[dict[str, Any]] = [{}, {}, {"timeout" if self.process.number % 2 else "call_timeout": 0.3}]
        return self.kept(
            space,
            lambda: self.kept("client", self.new_client).namespace(
                space,
                serializer="bytes",
                ttl=self.ttl_s,
                **choice(timeouts),
                attempts=choice((None, 3)),
                trace=choice((None, None, _Trace())),
                strict=choice((None, True)),
            ),
        )

    def kept[T](self, name: object, make: Callable[[], T]) -> T:
        """Return the program's object called `name`. The first call makes it."""
        if name not in self._kept:
            self._kept[name] = make()
        found: T = self._kept[name]
        return found

    # --- life ---

    async def run(
        self, work: Callable[[], Coroutine[Any, Any, None]], loop: Process | None, limit_s: float = 0
    ) -> None:
        """Run `work` as a task of `loop`, or else in a thread. Raises its error, Died, or TimeoutError.

        After `limit_s`, or when the program ends, a task is cancelled and a thread gets KeyboardInterrupt.
        """

        def stop_task(limit: asyncio.Timeout) -> None:
            if work in self._stoppers:
                limit.reschedule(0)

        async def as_task() -> None:
            async with asyncio.timeout(None) as limit:
                await watched(partial(current().call_soon, stop_task, limit))

        async def as_thread() -> None:
            def in_thread() -> None:
                try:
                    ended.set_result(finish(watched(partial(setattr, thread, "interrupt", KeyboardInterrupt()))))
                except (Exception, KeyboardInterrupt) as error:  # noqa: BLE001 - the caller gets it
                    ended.set_exception(error if isinstance(error, Exception) else TimeoutError("interrupted"))

            ended, thread = self.process.create_future(), self.process.start_thread(in_thread)
            await asyncio.wait([ended])
            ended.result()

        async def watched(stop: Callable[[], object]) -> None:
            self._stoppers[work] = stop
            if limit_s:
                current().call_later(limit_s, self._stop, work)
            try:
                await work()
            finally:
                del self._stoppers[work]

        await self._stage.run_in(loop or self.process, as_task if loop else as_thread)

    def _stop(self, work: object) -> None:
        if work in self._stoppers:
            self._stoppers[work]()
            self._stoppers[work] = bool

    def begin(self, work: Callable[[], Coroutine[Any, Any, None]]) -> None:
        """Begin `work` in the program's usual way, and do not wait for it."""
        if self.is_blocking:
            self.process.start_thread(lambda: finish(work()))
        else:
            self.process.create_task(work())

    async def enter(self) -> None:
        """Begin a `with` statement, in which transactions answer early. A failure closes the client."""
        try:
            await self.client.__aenter__()
        except QuorumCacheError:
            self.is_closed = True

    async def close(self) -> None:
        """Close the client, whatever it is doing."""
        self.is_closed = True
        await self.client.close()

    async def terminate(self) -> None:
        """End as after SIGTERM: stop all calls, leave the client's `with` statement, and exit."""
        self.is_closed = True
        self._stage.report.event(f"{self.process.name} gets SIGTERM", "orderly stops")
        for work in list(self._stoppers):
            self._stop(work)
        await self.client.__aexit__(None, None, None)
        self._stage.director.call_soon(self.process.kill)


def _for_caller(client: SyncClient) -> Client:
    return cast("Client", AsAsync(client) if is_in_thread() else client._twin)
