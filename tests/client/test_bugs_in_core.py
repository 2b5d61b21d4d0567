"""A bug in the client's core gives each caller an error, and a client that is cut short while closing leaks nothing."""

import asyncio
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import pytest

from quorumcache import Client, OutcomeUnknown, QuorumCacheError
from quorumcache.core.config import NamespaceInfo
from quorumcache.driver.flow.window import COUNT_MAX
from quorumcache.testing import LocalCluster
from tests.support.monitoring import until


@pytest.fixture
async def client(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Client]:
    monkeypatch.setattr("quorumcache.driver.runtime.engine._log", log := Mock())
    spaces = [NamespaceInfo(kind, kind) for kind in ("exact", "counter")]
    async with LocalCluster(tls=False, namespaces=spaces, op_time=2.0) as cluster:
        yield await cluster.client()
    log.exception.assert_called_once()


def bug(*_arguments: object) -> None:
    raise ZeroDivisionError


@pytest.mark.parametrize("step", ["flush_reads", "wake"])
async def test_each_caller_gets_an_error_and_the_next_call_works(client: Client, step: str) -> None:
    async with client.watch(interval=0.01) as watch:
        core, watching = client._engine._core, asyncio.create_task(watch.next(60))
        await until(lambda: watch._listening)
        core.receive = lambda *_: None
        setattr(core, step, bug)
        calls = (
            *(watching, client.get("k"), client.set("k", b"v"), client.get_many(["a", "b"])),
            *(client.namespace("exact").incr("n"), client.counter("c").add(), client.counter("c").add()),
            client.get_many(map(str, range(2 * COUNT_MAX))),
        )
        errors = await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), 20)
    assert all(isinstance(each, OutcomeUnknown) and "ZeroDivisionError" in str(each) for each in errors), errors
    await client.set("other", b"again")
    assert await client.get_many(["other"]) == {"other": b"again"}
    assert not client._engine.callers


async def test_a_call_ends_if_a_bug_has_lost_its_outcome(client: Client) -> None:
    client._engine._core.finish = bug
    with pytest.raises(QuorumCacheError, match="ZeroDivisionError"):
        await asyncio.wait_for(client.set("k", b"v"), 20)
    await client.set("k", b"v")


async def test_a_bug_that_only_one_node_provokes_fails_no_call(client: Client) -> None:
    engine, receive = client._engine, client._engine._core.receive
    engine._core.receive = lambda node, *rest: (receive if node else bug)(node, *rest)
    await client.set("k", b"v")
    assert await client.get("k") == b"v"
    assert client._engine is engine


@pytest.mark.parametrize("turns", [1, 2, 3])
@pytest.mark.parametrize("cancels", [True, False])
def test_a_loop_that_ends_during_close_leaves_no_session_open(turns: int, cancels: bool) -> None:
    client = Client(LocalCluster(tls=False).signed)

    async def main() -> Any:
        client._engine.begin()
        http, closing = client._engine._http, asyncio.create_task(client._engine.stop())
        for _ in range(turns - 1):
            await asyncio.sleep(0)
        return http, closing

    if cancels:
        http, _ = asyncio.run(main())
    else:
        loop = asyncio.new_event_loop()
        http, _ = loop.run_until_complete(main())
        loop.close()
    assert http.closed
