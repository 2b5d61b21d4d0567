"""`get_or_set(lock=...)`: only one loader for a key runs at a time, over all processes.

If no lock can be had, the loader runs all the same. Each client here has its own sessions, as in another process.
"""

import asyncio
import json
import sys
import time
from asyncio.subprocess import PIPE
from pathlib import Path
from typing import Any

import pytest

from quorumcache.client import Client
from quorumcache.client.loaders import get_or_set, loader_lock
from quorumcache.core.config import to_toml
from quorumcache.errors import Misuse
from quorumcache.testing import LocalCluster
from tests.support.exact_client import exact

__all__ = ["exact"]


async def test_one_of_several_processes_loads(exact: tuple[LocalCluster, Client]) -> None:
    cluster, _ = exact
    clients = [await cluster.client() for _ in range(3)]
    loads = 0

    async def load() -> bytes:
        nonlocal loads
        loads += 1
        await asyncio.sleep(0.2)
        return b"made %d" % loads

    async def ask(client: Client) -> bytes:
        found: bytes = await client.get_or_set("cold", load, 60, lock="locks", lock_ttl=20)
        return found

    found = await asyncio.gather(*(ask(client) for client in clients for _ in range(10)))
    assert set(found) == {b"made 1"}
    assert loads == 1
    # The lock is released, so the next loaders do not wait.
    await clients[0].delete("cold")
    assert await ask(clients[1]) == b"made 2"
    cached = clients[2].cached(ttl=60, key="twice:{number}", lock="locks")

    @cached
    async def twice(number: int) -> bytes:
        return b"%d" % (2 * number)

    assert await twice(4) == b"8"


async def test_others_load_when_the_lock_of_a_hanging_loader_expires(
    exact: tuple[LocalCluster, Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    """A process that died holds the lock for `lock_ttl` at most.

    If no lock can be had at all, the loader runs without one.
    """
    cluster, _ = exact
    one, two = await cluster.client(), await cluster.client()
    began = asyncio.Event()

    async def never() -> bytes:
        began.set()
        await asyncio.sleep(60)
        return b"never"

    async def load() -> bytes:
        return b"other"

    hanging = asyncio.create_task(one.get_or_set("k", never, 60, lock="locks", lock_ttl=1.0))
    await began.wait()
    assert await two.get_or_set("k", load, 60, lock="locks", lock_ttl=1.0) == b"other"
    hanging.cancel()
    with pytest.raises(asyncio.CancelledError):
        await hanging

    async def nothing(*_: object) -> tuple[None, None]:
        return None, None

    monkeypatch.setattr("quorumcache.client.loaders.get_or_set.lock_or_value", nothing)
    assert await two.get_or_set("other", load, 60, lock="locks") == b"other"


async def test_a_caller_cancelled_before_its_loader_runs_leaves_no_lock(exact: tuple[LocalCluster, Client]) -> None:
    cluster, _ = exact
    one, two = await cluster.client(), await cluster.client()
    looking = asyncio.Event()

    async def look_for_ever() -> None:
        looking.set()
        await asyncio.Event().wait()

    async def look() -> None:
        return None

    taking = asyncio.create_task(
        loader_lock.lock_or_value(one._operations, b"slot", "locks", 30, None, look_for_ever, bool)
    )
    await looking.wait()
    taking.cancel()
    await asyncio.wait([taking])
    async with asyncio.timeout(10):
        assert (await loader_lock.lock_or_value(two._operations, b"slot", "locks", 30, None, look, bool))[0] is not None


async def test_invalid_lock_options_are_refused(exact: tuple[LocalCluster, Client]) -> None:
    cluster, _ = exact
    client = await cluster.client()
    for options, told in (
        ({"lock": "default"}, "of type exact"),
        ({"lock": "nothing"}, "nothing"),
        ({"lock": "locks", "lock_ttl": 0}, "lock_ttl"),
        ({"lock": "locks", "lock_ttl": "1"}, "lock_ttl"),
    ):
        with pytest.raises(Misuse, match=told):
            await client.get_or_set("k", lambda: b"v", 60, **options)
    assert loader_lock.LOCK_TTL_S == 30.0


_PROCESS = """
import asyncio, json, sys, time
from quorumcache.client import Client

async def main(cluster, key, marks, tasks):
    async with await Client.connect(cluster, key=key) as client:
        async def load():
            with open(marks, "a") as file:
                file.write("x")
            await asyncio.sleep(0.5)
            return b"value"
        print("connected", flush=True)
        await asyncio.to_thread(sys.stdin.readline)
        began = time.monotonic()
        calls = (client.get_or_set("cold", load, 600, lock="locks", cache_timeout=60) for _ in range(tasks))
        found = await asyncio.gather(*calls)
        print(json.dumps([len(found), set(found) == {b"value"}, time.monotonic() - began]))

asyncio.run(main(sys.argv[1], sys.argv[2], sys.argv[3], int(sys.argv[4])))
"""


@pytest.mark.slow
@pytest.mark.timeout(240)
async def test_two_hundred_callers_of_a_missing_key_run_one_loader(
    exact: tuple[LocalCluster, Client], tmp_path: Path
) -> None:
    """The loader runs once for ten processes with twenty tasks each."""
    from quorumcache.files.key_files import write_key_file

    cluster, _ = exact
    file, key, marks = tmp_path / "cluster.toml", tmp_path / "writer.key", tmp_path / "marks"
    file.write_text(to_toml(cluster.signed))
    write_key_file(key, cluster.writers["default"], role="writer")
    command = [sys.executable, "-c", _PROCESS, str(file), str(key), str(marks), "20"]
    pipes = {"stdin": PIPE, "stdout": PIPE}
    processes = [await asyncio.create_subprocess_exec(*command, **pipes) for _ in range(10)]
    assert [await each.stdout.readline() for each in processes] == [b"connected\n"] * 10
    began_s = time.monotonic()
    told = await asyncio.gather(*(each.communicate(b"\n") for each in processes))
    answers = [json.loads(out) for out, _ in told]
    assert [(count, right) for count, right, _ in answers] == [(20, True)] * 10
    print(f"200 askers in ten processes: {time.monotonic() - began_s:.2f} s, {marks.read_text().count('x')} load")
    assert marks.read_text() == "x"


async def test_a_caller_whose_read_fails_gets_no_older_read_of_a_run_that_it_joins(
    exact: tuple[LocalCluster, Client], monkeypatch: pytest.MonkeyPatch
) -> None:
    """The run has found another process's value under the lock, and is still releasing that lock."""
    cluster, _ = exact
    client, other = await cluster.client(), await cluster.client()
    is_releasing, may_release = asyncio.Event(), asyncio.Event()
    release, read_cached = loader_lock.release_or_expire, get_or_set.read_cached
    # The first caller misses, and the second gets no answer. All other reads are real.
    planned = [get_or_set.CachedRead(None, b"")]

    async def planned_read(*arguments: Any) -> get_or_set.CachedRead:
        if not planned:
            return await read_cached(*arguments)
        if is_releasing.is_set():
            may_release.set()
        return planned.pop()

    async def slow_release(*arguments: Any) -> None:
        is_releasing.set()
        await may_release.wait()
        await release(*arguments)

    monkeypatch.setattr(get_or_set, "read_cached", planned_read)
    monkeypatch.setattr(loader_lock, "release_or_expire", slow_release)
    await other.set("k", b"old")
    first = asyncio.create_task(client.get_or_set("k", lambda: b"loaded", 60, lock="locks"))
    await is_releasing.wait()
    await other.set("k", b"new")
    planned.append(get_or_set.UNANSWERED)
    assert await client.get_or_set("k", lambda: b"loaded", 60, lock="locks") == b"new"
    assert await first == b"old"
