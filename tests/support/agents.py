"""Agents in the test's event loop, and a way to run the client's tests through them."""

import asyncio
import tempfile
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

import pytest

from quorumcache.agent.listening import serving
from quorumcache.client import Client
from quorumcache.testing import LocalCluster

#: The beginnings of the ids of the tests that also run through an agent.
THROUGH_AGENT = (
    "tests/client/",
    "tests/driver/",
    "tests/e2e/test_epochs.py",
    "tests/e2e/test_proofs.py",
    "tests/e2e/test_rights.py",
    "tests/e2e/test_sealed.py",
    "tests/e2e/test_values.py",
)
#: These look into the client's core, links or counts, which are the agent's.
OWN_SESSIONS_ONLY = (
    "tests/client/backing/",
    "tests/driver/blocking/",
    "tests/driver/flow/",
    "tests/driver/loaders/",
    "tests/driver/runtime/",
    "tests/client/sync/",
    "tests/client/test_bugs_in_core.py",
    "tests/client/test_explain.py",
    "test_a_new_shared_set_needs_no_read_of_its_own",
    "test_outcomes_and_durations_count_each_key",
    "test_each_further_engine_of_a_client_verifies_too",
    "test_one_read_of_a_key_at_a_time",
    "test_missing_or_unsuitable_data_keys_are_misuse",
    "test_the_race_catches_a_lease_that_stores_anyway",
    "test_a_deadline_holds_for_compare_and_set_too",  # A worker knows that its `append` was never sent.
)


_BEHIND: WeakKeyDictionary[object, Client] = WeakKeyDictionary()


def with_sessions(client: Client) -> Client:
    """Return `client`, or that of its agent if the test runs through one."""
    behind = _BEHIND.get(client._operations.connection)
    return client if behind is None else behind.namespace(client.namespace_name)


def is_for_agent(test_id: str) -> bool:
    """Return whether the test also runs through an agent."""
    return test_id.startswith(THROUGH_AGENT) and not any(part in test_id for part in OWN_SESSIONS_ONLY)


class LocalAgent:
    """An agent that ends with `cluster`, as its workers do. `options` are those of its client."""

    def __init__(self, cluster: LocalCluster, writer: str | None = "default", **options: Any) -> None:
        self.cluster = cluster
        self.options = {"key": None if writer is None else cluster._clients.key_of(writer)} | options
        self._directory = tempfile.TemporaryDirectory()  # pytest's paths are too long for a socket.
        self.path = Path(self._directory.name) / "agent.sock"
        self._stack = AsyncExitStack()
        self._workers: list[Client] = []
        cluster._clients._own.append(self)

    async def start(self) -> LocalAgent:
        self.client = Client(self.cluster.signed, **self.options)
        self._stack.push_async_callback(self.client.close)
        self.running = await self._stack.enter_async_context(serving(self.client, self.path))
        self._stack.callback(asyncio.create_task(self.running.run()).cancel)
        return self

    async def worker(self, **options: Any) -> Client:
        self._workers.append(worker := await Client.connect(agent=self.path, **options))
        return worker

    async def stop(self) -> None:
        await self._stack.aclose()

    async def kill(self) -> None:
        """End the connections without finishing their requests."""
        self.running._close_sessions()
        await self.stop()

    async def close(self) -> None:
        for worker in self._workers:
            await worker.close()
        await self.stop()
        self._directory.cleanup()


def use_agents(patch: pytest.MonkeyPatch) -> None:
    """Let `LocalCluster.client` return workers, each with its own agent."""

    async def client(cluster: LocalCluster, writer: str | None = "default", **options: Any) -> Client:
        own = {name: options.pop(name) for name in ("data_keys", "compress") if name in options}
        own |= {name: options[name] for name in ("verify", "timeout") if name in options}
        agent = await LocalAgent(cluster, writer, **own).start()
        worker = await agent.worker(**options)
        _BEHIND[worker._operations.connection] = agent.client
        return worker

    patch.setattr(LocalCluster, "client", client)
