"""Starts and stops the nodes of a local cluster."""

import asyncio
import contextlib
import shutil
import signal
import tempfile
from collections import Counter
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import NamedTuple

from quorumcache.core.config import (
    SignedConfiguration,
    to_toml,
)
from quorumcache.core.node.state import NodeLimits
from quorumcache.errors import Misuse
from quorumcache.node import RunningNode
from quorumcache.storage import storage_of
from quorumcache.testing.byzantine import LyingNode
from quorumcache.testing.network import Network
from quorumcache.testing.node_handles import InsideNode, ProcessNode
from quorumcache.testing.temporary_record import TemporaryRecord
from quorumcache.testing.timeline import (
    node_of,
)
from quorumcache.wire.keys import SigningKey


class NodeSettings(NamedTuple):
    """The arguments of `LocalCluster` that say how its nodes run."""

    processes: bool
    storage: str
    durability: str
    bytes_max: int
    change_s: float


class LocalNodes:
    """The nodes with these `keys`, and their files. `first` returns the configuration that a node starts with."""

    def __init__(
        self,
        keys: Sequence[SigningKey],
        first: Callable[[], SignedConfiguration],
        network: Network,
        settings: NodeSettings,
        behaviours: dict[int, str],
    ) -> None:
        self.settings = settings
        self.running: dict[int, InsideNode | ProcessNode] = {}
        #: The present behaviour of each node that can change it without a restart.
        self.behaviours = behaviours
        #: The last lie of each node that was given one.
        self.liars = {node: lie for node, lie in behaviours.items() if lie != "honest"}
        self._keys = keys
        self._first = first
        self._network = network
        #: The lies that nodes told before they were stopped.
        self._told: Counter[int] = Counter()
        #: Has the record of each node's key while the cluster runs. A node needs its record to end an epoch.
        self._records: tempfile.TemporaryDirectory[str] | None = None
        #: Nodes that ran before. They may have forgotten something, so their next start is not a first start.
        self._used: set[int] = set()
        self._data: tempfile.TemporaryDirectory[str] | None = None
        if settings.storage != "memory":
            self._data = tempfile.TemporaryDirectory(prefix="quorumcache-", ignore_cleanup_errors=True)

    @property
    def have_started(self) -> bool:
        """Whether a node has ever run."""
        return bool(self._used)

    @property
    def are_open(self) -> bool:
        """True between the first start and `close`."""
        return self._records is not None

    async def start_all(self) -> None:
        """Start all nodes at once."""
        # Wait for every start, so that no node comes up after the others were stopped.
        for fault in await asyncio.gather(*map(self.start, range(len(self._keys))), return_exceptions=True):
            if fault is not None:
                raise fault

    async def start(self, node: int) -> None:
        """Start a node that does not run."""
        key = self._keys[node]
        behaviour = self.behaviours.get(node)
        running: InsideNode | ProcessNode
        first = self._first()
        record = self._record_of(node)
        self._used.add(node)
        if self.settings.processes:
            job = {
                "cluster": to_toml(first),
                "seed": key.seed.hex(),
                "behaviour": behaviour or "honest",
                "change_s": self.settings.change_s,
                "bytes_max": self.settings.bytes_max,
                "storage": self.settings.storage,
                "data_directory": str(self.data_directory(node)) if self._data is not None else None,
                "durability": self.settings.durability,
                "record": str(record.directory),
                "port": self._network.own_ports[node],
                "detours": self._network.detours_of(node),
            }
            running = await ProcessNode.start(job, lying=behaviour is not None)
        elif behaviour is None:
            directory = self.data_directory(node) if self._data is not None else None
            storage = storage_of(self.settings.storage, directory, self.settings.durability)
            limits = NodeLimits(bytes_max=self.settings.bytes_max)
            running = InsideNode(RunningNode(first.configuration, key, limits=limits, storage=storage, record=record))
            await running.node.start()
        else:
            running = InsideNode(
                LyingNode(first.configuration, key, behaviour, change_s=self.settings.change_s, record=record)
            )
            await running.node.start()
        self.running[node] = running

    async def stop(self, node: int) -> None:
        """Let a running node end in order."""
        await self._stop_node(node, self.running.pop(node))

    async def kill(self, node: int) -> None:
        """End a node at once. Raises Misuse if it does not run."""
        running = self.handle(node)
        told = await running.lies_told()
        del self.running[node]
        self._told[node] += told
        await running.kill()

    def wipe(self, node: int) -> None:
        """Delete the stored entries of a node that does not run."""
        if self._data is not None and self.data_directory(node).exists():
            shutil.rmtree(self.data_directory(node))

    async def behave(self, node: int, behaviour: str) -> bool:
        """Give a node a behaviour. Return False if the node takes it only at its next start."""
        changes = node in self.behaviours and node in self.running
        self.behaviours[node] = behaviour
        if behaviour != "honest":
            self.liars[node] = behaviour
        if changes:
            await self.running[node].behave(behaviour)
        return changes

    async def close(self) -> None:
        """Stop all nodes, and delete their files."""
        nodes = self.running
        self.running = {}
        with contextlib.ExitStack() as stack:
            if self._records is not None:
                stack.callback(self._records.cleanup)
                self._records = None
            if self._data is not None:
                stack.callback(self._data.cleanup)
            await asyncio.gather(*(self._stop_node(*each) for each in nodes.items()))

    async def lies_told(self, node: int) -> int:
        """Return how many lies a node has told since the cluster began."""
        return self._told[node] + (await self.running[node].lies_told() if node in self.running else 0)

    def data_directory(self, node: int | str) -> Path:
        """Return the directory with the node's stored entries. Raises Misuse if storage is in memory."""
        if self._data is None:
            raise Misuse("the cluster's storage is memory")
        return Path(self._data.name) / f"n{self.number(node)}"

    def handle(self, node: int | str) -> InsideNode | ProcessNode:
        """Return a running node. Raises Misuse."""
        running = self.running.get(self.number(node))
        if running is None:
            raise Misuse(f"node {node} does not run; those that do: {sorted(self.running)}")
        return running

    def process(self, node: int | str) -> ProcessNode:
        """Return a running node process. Raises Misuse."""
        running = self.handle(node)
        if not isinstance(running, ProcessNode):
            raise Misuse("only node processes have signals and ids: open the cluster with processes=True")
        return running

    def number(self, node: int | str) -> int:
        """Return the number of a node such as "n3". Raises Misuse."""
        return node_of(node, len(self._keys))

    def _record_of(self, node: int) -> TemporaryRecord:
        if self._records is None:
            self._records = tempfile.TemporaryDirectory(prefix="quorumcache-", ignore_cleanup_errors=True)
        record = TemporaryRecord(Path(self._records.name) / f"n{node}", self._keys[node].public)
        record.begin(is_new=node not in self._used)
        return record

    async def _stop_node(self, node: int, running: InsideNode | ProcessNode) -> None:
        try:
            if isinstance(running, ProcessNode) and running.is_paused:
                with contextlib.suppress(ProcessLookupError):
                    running.send(signal.SIGCONT)
            self._told[node] += await running.lies_told()
        finally:
            await running.stop()
