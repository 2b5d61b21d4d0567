"""Runs tests that were written for `Client` on the blocking driver too.

Each lone short call of a `Client` then goes to another thread, and through a `Dispatcher`, as that of a `SyncClient`
does. The test's event loop stands in for the client's own.
"""

import asyncio
import time
from collections.abc import Callable, Coroutine
from typing import Any
from weakref import WeakKeyDictionary

import pytest

from quorumcache.client import Client, SyncClient
from quorumcache.client.sync.dispatcher import Dispatcher
from quorumcache.client.sync.wrappers import SHORT_KEYS_MAX
from quorumcache.driver.blocking import keeper as keepers
from quorumcache.driver.blocking.driver import BlockingDriver
from quorumcache.driver.blocking.keeper import NodeKeeper
from quorumcache.driver.blocking.runner import BlockingRunner

SHORT = ("get", "get_many", "exists", "ttl", "read", "set", "delete", "delete_many", "write")
SHORT += ("add", "cas", "incr", "append")
#: The beginnings of the ids of the tests that run on both drivers.
BOTH = (
    "tests/driver/namespace/",
    "tests/driver/values/",
    "tests/driver/exact/",
    "tests/driver/runtime/test_outage.py",
    "tests/driver/runtime/test_reconnecting.py",
    "tests/client/large_values/",
    "tests/client/test_metrics.py",
    "tests/e2e/test_accusations.py",
    "tests/e2e/test_attacks.py",
    "tests/e2e/test_byzantine.py",
    "tests/e2e/test_edges.py",
    "tests/e2e/test_epoch_attacks.py",
    "tests/e2e/test_epochs.py",
    "tests/e2e/test_evidence.py",
    "tests/e2e/test_faults.py",
    "tests/e2e/test_primary.py",
    "tests/e2e/test_proofs.py",
    "tests/e2e/test_rights.py",
    "tests/e2e/test_sealed.py",
    "tests/e2e/test_values.py",
    "tests/net/test_tls.py",
)
#: These tests look at the batches, links and sessions of the event loop.
LOOP_ONLY = (
    "test_the_values_of_one_frame_are_fetched_with_one_query",
    "test_junk_below_tls_harms_nobody",
    "test_requests_that_nobody_waits_for_are_not_sent_after_an_outage",
)


def is_for_both_drivers(test_id: str) -> bool:
    """Return whether the test also runs on the blocking driver."""
    return test_id.startswith(BOTH) and not test_id.endswith(LOOP_ONLY)


def open_driver(client: SyncClient) -> BlockingDriver:
    """Call `client` until its blocking driver is open, and return that."""
    keeper, end_s = client._dispatcher.keeper, time.monotonic() + 60
    while (driver := keeper.driver) is None or not driver.is_current:
        assert time.monotonic() < end_s, "the blocking driver did not open"
        client.get("opening the driver")
    return driver


def open_eagerly(patch: pytest.MonkeyPatch) -> None:
    """Let blocking drivers open at the first lone call, and again soon after they have closed."""
    patch.setattr(keepers, "LONE_CALLS_MIN", 1)
    patch.setattr(keepers, "TEND_EVERY_S", 0.02)
    patch.setattr(keepers, "REOPEN_S_MIN", 0.02)


class _TestLoop:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()

    def run(self, coroutine: Coroutine[Any, Any, Any]) -> Any:
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()


def use_blocking_driver(patch: pytest.MonkeyPatch) -> None:
    """Reroute the short methods of `Client`."""
    open_eagerly(patch)
    opened: list[NodeKeeper] = []
    by_engine: WeakKeyDictionary[object, dict[int, NodeKeeper]] = WeakKeyDictionary()
    busy: set[NodeKeeper] = set()

    def rerouted(method: Callable[..., Coroutine[Any, Any, Any]]) -> Callable[..., Coroutine[Any, Any, Any]]:
        async def call(client: Client, /, *args: Any, **kwargs: Any) -> Any:
            is_long = method.__name__.endswith("_many") and not (
                isinstance(args[0], list) and len(args[0]) <= SHORT_KEYS_MAX
            )
            if is_long or isinstance(client._operations._direct, BlockingRunner) or not client._engine.is_ready:
                return await method(client, *args, **kwargs)
            chooser = Dispatcher(client, _TestLoop(), by_engine.setdefault(client._engine, {}))  # type: ignore[arg-type]
            keeper = chooser.keeper
            if keeper in busy or client._engine.window.count:
                return await method(client, *args, **kwargs)
            busy.add(keeper)
            try:
                if isinstance(keeper, NodeKeeper) and keeper not in opened:
                    opened.append(keeper)
                    await _opened(keeper, client)
                return await asyncio.to_thread(chooser.run, lambda either: method(either, *args, **kwargs))
            finally:
                busy.remove(keeper)

        return call

    for name in SHORT:
        patch.setattr(Client, name, rerouted(getattr(Client, name)))


async def _opened(keeper: NodeKeeper, client: Client) -> None:
    """Return when the keeper's driver is open, or has failed to open."""
    keeper._begin(client._engine)
    while keeper.driver is None and keeper._task is not None:  # noqa: ASYNC110 - the keeper has no event
        await asyncio.sleep(0.002)
