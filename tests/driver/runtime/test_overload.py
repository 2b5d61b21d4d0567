"""Which calls an overloaded client refuses, and which it never does. The clock is virtual."""

import asyncio
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

import pytest

from quorumcache.client import Client
from quorumcache.client.metrics import client_metrics
from quorumcache.core.testimony import open_testimony
from quorumcache.driver.flow.call_queue import CALM_S
from quorumcache.driver.flow.window import REST_S_MAX, Window
from quorumcache.driver.runtime import reporter
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.wire.keys import verify
from tests.support.overload import jam

Call = Callable[[Client, str], Coroutine[Any, Any, object]]
LARGE = bytes(1_100_000)


async def keep_calling(client: Client, call: Call, count: int = 20) -> list[asyncio.Task[object]]:
    tasks = []
    for number in range(count):
        tasks.append(asyncio.create_task(call(client, f"k{number}")))
        await asyncio.sleep(0.1)
    return tasks


CALLS: dict[str, Call] = {
    "get": lambda client, key: client.get(key),
    "set": lambda client, key: client.set(key, b"v"),
    "set_many": lambda client, key: client.set_many({key: b"v", f"{key}+": b"v"}),
    "incr": lambda client, key: client.namespace("exact").incr(key),
    "counter": lambda client, key: client.counter(key).add(),
    "member": lambda client, key: client.set_(key).add("m"),
    "transaction": lambda client, key: client.namespace("exact").transact(lambda t: t.get(key)),
    "large": lambda client, key: client.set(key, LARGE),
}


@pytest.mark.thorough
@pytest.mark.parametrize("kind", CALLS)
async def test_a_slow_queue_that_grows_is_refused(client: Client, kind: str) -> None:
    window, free = client._engine.window, jam(client)
    tasks = await keep_calling(client, CALLS[kind])
    await asyncio.sleep(1)
    free()
    errors = [each for each in await asyncio.gather(*tasks, return_exceptions=True) if isinstance(each, Exception)]
    assert len(errors) >= 18
    assert all(type(error) is Unavailable and "overloaded" in str(error) for error in errors)
    assert b"client_overloaded_total %d" % len(errors) in client_metrics(client).page()
    await asyncio.sleep(2 * CALM_S)
    assert await client.get("k10") is None
    await CALLS[kind](client, "later")
    assert (window.is_busy, window.used, window.waiting_count) == (False, 0, 0)


async def test_a_burst_is_never_refused_however_long_it_waits(client: Client) -> None:
    free = jam(client)
    burst = asyncio.gather(*(client.set(f"burst {i}", b"v") for i in range(200)))
    beside = await keep_calling(client, CALLS["set"])
    await asyncio.sleep(10)
    free()
    await asyncio.gather(burst, *beside)
    assert await client.get("burst 199") == b"v"


async def test_a_burst_whose_tasks_fan_out_is_never_refused(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    async def job(key: str) -> None:
        await client.get(key)
        await asyncio.gather(*(client.get(f"{key} {part}") for part in range(5)))

    for link in client._engine.links.values():
        monkeypatch.setattr(link, "send", partial(asyncio.get_running_loop().call_later, 0.4, link.send))
    await client.get("the first measurement")
    await asyncio.gather(*(job(f"k{i}") for i in range(200)))
    assert client._engine.window.is_busy
    assert not client._engine.window.refused_count


async def test_deletes_and_the_wait_for_a_lock_outlast_refusals(client: Client) -> None:
    await client.set_many({"a": b"old", "b": b"old"})
    held, wanted = (client.namespace("exact").lock("lock", ttl=ttl, wait=None) for ttl in (0.6, 60))
    await held.acquire()
    waiting = asyncio.create_task(wanted.acquire())
    await asyncio.sleep(0.5)  # The waiter is called during the jam, when the first lock expires.
    free = jam(client)
    deletes = asyncio.gather(client.delete("a"), client.delete_many(["b"]))
    await asyncio.gather(*await keep_calling(client, CALLS["get"]), return_exceptions=True)
    assert client._engine.window.refused_count > 20
    free()
    await asyncio.gather(deletes, held.release(), waiting)
    assert await client.get_many(["a", "b"]) == {}


async def test_a_pause_of_idle_nodes_is_no_overload(client: Client) -> None:
    free = jam(client, delay_s=0)
    tasks = await keep_calling(client, CALLS["set"])
    free()
    await asyncio.gather(*tasks)
    assert await client.get("k0") == b"v"


async def test_a_commit_and_the_release_of_a_lock_are_never_refused(client: Client) -> None:
    exact = client.namespace("exact")
    lock, transaction = exact.lock("lock", ttl=60), await exact.transaction().__aenter__()
    await lock.acquire()
    transaction.set("key", await transaction.get("key", b"v"))
    free = jam(client)
    ends = asyncio.gather(lock.release(), transaction.__aexit__(None, None, None))
    results = await asyncio.gather(*await keep_calling(client, CALLS["set"]), return_exceptions=True)
    assert {type(each) for each in results} == {Unavailable}
    free()
    await ends
    assert await exact.get_many(["key", "lock"]) == {"key": b"v"}


async def test_a_call_whose_caller_left_the_queue_is_never_sent(client: Client) -> None:
    free = jam(client)
    with pytest.raises(Unavailable):
        await client.namespace(timeout=0.1).counter("c").add()
    free()
    await client.counter("c").add(5)
    assert await client.counter("c").value() == 5


async def test_an_add_keeps_to_its_time_limit(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    for link in client._engine.links.values():
        monkeypatch.setattr(link, "send", lambda request_id, encoded: None)
    with pytest.raises(OutcomeUnknown, match=r"within 0\.1 s"):
        await client.namespace(timeout=0.1).counter("c").add()


async def test_a_client_in_a_crowd_reports_its_refusals_but_seldom(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    reported = []

    async def post(http: object, configuration: Any, nodes: object, signed: bytes) -> None:
        reported.append(open_testimony(configuration, signed, verify).counts["overloaded"])

    monkeypatch.setattr(reporter, "post_testimony", post)
    jam(client)
    await asyncio.gather(*await keep_calling(client, CALLS["set"]), return_exceptions=True)
    await asyncio.sleep(33)
    assert reported == [20]


async def test_only_a_lasting_long_delay_makes_a_client_rest() -> None:
    window = Window()
    for passed_s in (0, 0, 0, 1.1):  # One pause of the network has delayed the first three answers.
        assert window.take()
        await asyncio.sleep(passed_s)
        window.fit(1.0, 1)
        window.end([("token", None)])
    assert not window.take()
    await asyncio.wait_for(window.wait(), REST_S_MAX + 0.1)
