"""Several workers of one agent, over real sockets. The client's tests run through an agent too."""

import asyncio
import random
import socket
import stat
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path

import pytest

from quorumcache import Client, ConfigurationError, ConfigurationMismatch, DataKeys, Misuse, OutcomeUnknown, Unavailable
from quorumcache.agent.answers import LARGE_BYTES, AnswerQueue
from quorumcache.agent.frames import WorkerFrames
from quorumcache.agent.listening import serving
from quorumcache.core.client.exact.draft import Replacement
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.messages import Position
from quorumcache.core.model import DELETE, PUT, slot_of
from quorumcache.driver.namespace.changers import Increment, InPlaceOf
from quorumcache.driver.runtime import requests as r
from quorumcache.driver.runtime.clock import now_us
from quorumcache.driver.worker import messages as w
from quorumcache.driver.worker.view import AgentClock
from quorumcache.testing import LocalCluster
from quorumcache.version import VERSION
from tests.support.agents import LocalAgent
from tests.support.monitoring import until

SPACES = [
    *(NamespaceInfo(kind, type=kind) for kind in ("exact", "siblings", "counter", "map")),
    NamespaceInfo("secret", encryption="client"),
]
PLAIN, EXACT = slot_of(b"default", b"k"), slot_of(b"exact", b"k")


@pytest.fixture
async def agent() -> AsyncIterator[LocalAgent]:
    async with LocalCluster(tls=False, max_skew=0.02, grace=0.05, namespaces=SPACES) as cluster:
        yield await LocalAgent(cluster, data_keys=DataKeys([b"1" * 32])).start()


def union(values: list[list[int]]) -> list[int]:
    return sorted({each for value in values for each in value})


def hello_of(agent: LocalAgent) -> bytes:
    return w.frame_of(w.Hello(VERSION, agent.cluster.configuration.cluster_id))


def write(slot: bytes, kind: int = PUT, value: bytes = b"", expiry: int = 0) -> w.Write:
    return w.Write(slot, kind, value, expiry, 0, b"", None, False, b"", None)


def connected(agent: LocalAgent, data: bytes) -> socket.socket:
    connection = socket.socket(socket.AF_UNIX)
    connection.connect(str(agent.path))
    connection.sendall(data)
    return connection


async def test_workers_lose_no_sibling_and_no_update(agent: LocalAgent) -> None:
    async def work(cache: Client, number: int) -> None:
        for step in range(5):
            await cache.siblings("cart", merge=union).write([5 * number + step])
            await cache.namespace("exact").update("count", lambda count: (count or 0) + 1)
            await cache.namespace("exact").incr("count")

    workers = [await agent.worker(serializer="json") for _ in range(6)]
    await asyncio.gather(*map(work, workers, range(6), strict=False))
    assert await workers[0].siblings("cart", merge=union).value() == list(range(30))
    assert await workers[0].namespace("exact").get("count") == 60


@pytest.mark.parametrize("size", [1, 1_200_000])
async def test_a_worker_touches_an_exact_key(agent: LocalAgent, size: int) -> None:
    cache, value = await agent.worker(namespace="exact"), random.Random(0).randbytes(size)
    assert not await cache.touch("k", 60)
    await cache.set("k", value, ttl=3600)
    assert await cache.touch("k", None)
    assert (await cache.get("k"), await cache.ttl("k")) == (value, float("inf"))


async def test_calls_fail_without_the_agent_and_go_on_when_it_is_back(agent: LocalAgent) -> None:
    cache = await agent.worker()
    async with cache.watch("k") as watch:
        waiting = asyncio.ensure_future(watch.next())
        await agent.kill()
        with pytest.raises(Unavailable, match=r"agent at .*agent\.sock"):
            await cache.get("k")
        with pytest.raises(Unavailable, match="nothing was sent"):
            await cache.set("k", b"lost")
        assert await cache.get_or_set("loaded", lambda: b"anyway") == b"anyway"
        made_meanwhile = Client(agent=agent.path)
        await (await agent.cluster.client()).set("k", b"meanwhile")
        await agent.start()
        with pytest.raises(Unavailable):
            await waiting
        assert (await watch.next()).key == "k"
    assert await cache.get("k") == await made_meanwhile.get("k") == b"meanwhile"
    await made_meanwhile.close()


async def test_a_restart_fails_no_call_and_leaves_no_lock(agent: LocalAgent) -> None:
    async def work(cache: Client) -> None:
        for _ in range(10):
            async with cache.lock("job", 3600):
                await cache.incr("n")

    workers = [await agent.worker(namespace="exact") for _ in range(3)]
    async with workers[0].watch("n", values=True) as watch:
        working = asyncio.gather(*map(work, workers))
        await watch.next()
        await agent.stop()
        assert not working.done()
        await asyncio.sleep(2)
        await agent.start()
        await working
        while (await watch.next()).value != b"30":
            pass


@pytest.mark.parametrize("is_own", [False, True])
async def test_slow_and_quick_changes_of_a_busy_key_all_get_their_turns(agent: LocalAgent, is_own: bool) -> None:
    async def slowly(count: int | None) -> int:
        return await asyncio.sleep(0.1, (count or 0) + 1)

    async def repeat(number: int, call: Callable[[Client], Awaitable[object]]) -> None:
        while min(counts) < 6:
            assert max(counts) < 40, counts
            await call(workers[0 if is_own else number])
            counts[number] += 1
            await asyncio.sleep(0.03)

    calls = [lambda cache: cache.update("k", slowly)] * 2 + [lambda cache: cache.incr("k")]
    calls += [lambda cache: cache.update("k", lambda count: (count or 0) + 1)] * 2
    workers = [await agent.worker(namespace="exact", serializer="json") for _ in calls]
    counts = [0] * len(calls)
    await asyncio.gather(
        *(workers[0].update("k", slowly) for _ in range(3)), *map(repeat, range(5), calls, strict=False)
    )
    assert await workers[0].get("k") == sum(counts) + 3


async def test_a_request_that_cannot_be_encoded_fails_alone(agent: LocalAgent) -> None:
    cache = await agent.worker()
    failed, found = await asyncio.gather(cache._operations.read(object()), cache.get("k"))
    assert ("cannot go to the agent" in failed.detail, found) == (True, None)


@pytest.mark.parametrize("is_killed", [True, False])
async def test_an_open_write_is_unknown_after_a_kill_and_finished_before_a_stop(
    agent: LocalAgent, is_killed: bool
) -> None:
    adding = asyncio.ensure_future((await agent.worker()).counter("n").add())
    while not any(session.jobs for session in agent.running._sessions):  # noqa: ASYNC110
        await asyncio.sleep(0)
    await (agent.kill() if is_killed else agent.stop())
    (result,) = await asyncio.gather(adding, return_exceptions=True)
    assert type(result) is (OutcomeUnknown if is_killed else type(None))


async def test_an_agent_starts_without_a_quorum_and_says_so(agent: LocalAgent) -> None:
    await agent.stop()
    for node in (0, 1):
        await agent.cluster.kill(node)
    await agent.start()
    with pytest.raises(Unavailable, match="the agent has no quorum yet: only 2 of 4"):
        await agent.worker(timeout=0.2)
    await agent.cluster.restart(0)
    assert list((await agent.worker()).unreachable) == ["n1"]


async def test_workers_take_new_data_keys_from_a_restarted_agent(agent: LocalAgent) -> None:
    cache = await agent.worker(namespace="secret")
    await cache.set("old", b"1")
    await agent.stop()
    agent.options["data_keys"] = DataKeys([b"2" * 32, b"1" * 32])
    await agent.start()
    await cache.set("new", b"2")
    assert await cache.get_many(["old", "new"]) == {"old": b"1", "new": b"2"}
    assert await (await agent.cluster.client(namespace="secret", data_keys=DataKeys([b"2" * 32]))).get("new") == b"2"


async def test_a_worker_that_reads_no_answers_holds_up_no_other(agent: LocalAgent) -> None:
    cache = await agent.worker()
    await cache.set("k", bytes(100_000))
    reads = [w.frame_of(r.ReadEntry(PLAIN), number, now_us()) for number in range(1, 2000)]
    with connected(agent, hello_of(agent) + b"".join(reads)):
        await until(lambda: any(session.is_blocked for session in agent.running._sessions))
        await cache.set("other", b"v")
        assert any(session.backlog for session in agent.running._sessions)
    await until(lambda: len(agent.running._sessions) == 1 and agent.client._engine.window.is_idle)


async def test_bad_frames_end_only_their_connection(agent: LocalAgent) -> None:
    cache, hello = await agent.worker(), hello_of(agent)
    requests = [
        r.ReadEntry(b"no slot"),
        write(PLAIN, 7),
        write(PLAIN, DELETE, b"value"),
        write(PLAIN, expiry=-1),
        w.Exact(EXACT, [], Increment(b"x", 0)),
        w.Exact(EXACT, [], InPlaceOf(b"", Replacement(PUT, salt=b"short"))),
        r.ListKeys(b"default", b"", Position(0), 0, 1),
        w.Beat(0, 0, 0),
    ]
    frames = [b"GET / HTTP/1.1\r\nHost: agent\r\n\r\n", hello + b"\xff" * 30, w.frame_of(r.ReadEntry(PLAIN), 1, 1)]
    for count, data in enumerate([*frames, *(hello + w.frame_of(each, 1, now_us()) for each in requests)], 1):
        with connected(agent, data):
            await cache.set("k", b"v")
            assert agent.running._events["dropped"] == count


@pytest.mark.parametrize(
    "messages",
    [
        [r.ReadEntry(PLAIN)],
        [w.Hello("1" * 5000)],
        [w.Hello("1"), w.State(None, False, {}, {}, [])],
        [w.Hello("1"), r.ReadEntry(bytes(70_000))],
    ],
)
def test_a_frame_of_a_wrong_kind_or_size_is_refused_before_its_end(messages: list[object]) -> None:
    with pytest.raises(w.BadFrame):
        list(WorkerFrames().take(b"".join(map(w.frame_of, messages))[:-1]))


async def test_a_long_list_is_neither_sent_nor_decoded(agent: LocalAgent) -> None:
    cache, keys = await agent.worker(namespace="exact"), [b"%d" % number for number in range(w.LIST_ITEMS_MAX + 1)]
    for request in (r.ReadVersions(keys), r.CommitWrites(dict.fromkeys(keys, b""), {})):
        with pytest.raises(w.BadFrame, match="length"):
            list(WorkerFrames().take(hello_of(agent) + w.frame_of(request)))
        assert "at most 16384" in (await cache._operations.runner.one(request, is_write=False)).detail


@pytest.mark.parametrize("holds", ["frames", "answers"])
async def test_the_largest_holders_go_when_the_buffers_are_full(
    agent: LocalAgent, monkeypatch: pytest.MonkeyPatch, holds: str
) -> None:
    monkeypatch.setattr("quorumcache.agent.session.HELD_BYTES_MAX", 250_000)
    await (cache := await agent.worker()).set("k", value := bytes(100_000))
    reads = b"".join(w.frame_of(r.ReadEntry(PLAIN), number, now_us()) for number in range(1, 6))
    data = hello_of(agent) + (reads if holds == "answers" else w.frame_of(write(PLAIN, value=value), 1, 1)[:-1])
    own = set(sessions := agent.running._sessions)
    with connected(agent, data), connected(agent, data), connected(agent, data):
        await until(lambda: agent.running._events["dropped"])
        await cache.set("other", b"v")
        assert sum(session.held_bytes() for session in sessions) <= 250_000
        assert own <= set(sessions)


@pytest.mark.thorough
async def test_damaged_requests_fail_no_call_of_another_worker(
    agent: LocalAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    cache, draw, messages, frame_of = await agent.worker(), random.Random(1), [], w.frame_of

    async def use(key: str) -> None:
        exact = cache.namespace("exact")
        await asyncio.gather(
            *(cache.set(key, b"v", ttl=9), cache.get(key), cache.scan(key), cache.watch(key).next(0.01)),
            *(exact.incr(key), exact.update(key * 2, lambda _: b"v"), exact.set(key * 3, b"v")),
            *(cache.counter(key).add(), cache.map_(key).set("f", b"v"), cache.map_(key).size()),
            cache.siblings(key, merge=max).write(b"v"),
            exact.transact(lambda tx: (tx.set(key * 4, b"v", 9), tx.delete(key * 5))),
        )

    with monkeypatch.context() as patch:
        patch.setattr(w, "frame_of", lambda *given: messages.append(given) or frame_of(*given))
        await use("k")
    requests = [given[0] for given in messages if len(given) == 3 and given[1]]
    for _ in range(25):
        frames = [bytearray(frame_of(each, 1, now_us())) for each in requests * 4]
        for frame in frames:
            frame[draw.randrange(21, len(frame))] = draw.choice((0, 1, 0xFF, 0xC0, 0xC3, draw.randrange(256)))
        connections = [connected(agent, hello_of(agent) + frame) for frame in frames]
        try:
            await use("honest")
        finally:
            for connection in connections:
                connection.close()
    assert 0 < agent.running._events["dropped"] < 100 * len(requests)


async def test_a_worker_learns_why_it_is_refused(agent: LocalAgent, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigurationMismatch, match="start the agent with --verify"):
        await agent.worker(verify=True)
    with pytest.raises(Misuse, match="leave out cluster"):
        Client(agent.cluster.signed, agent=agent.path)
    with pytest.raises(Unavailable, match="no agent has run at"):
        await Client.connect(agent=agent.path.with_name("typo"), timeout=0.2)
    monkeypatch.setattr("quorumcache.driver.worker.view.VERSION", "9.9")
    with pytest.raises(ConfigurationMismatch, match=f"runs quorumcache {VERSION}, and this program 9.9"):
        await agent.worker()


@pytest.mark.parametrize("content", [b"", b"\xff\xfe", b"[]", b'{"cluster":"'])
def test_a_damaged_description_is_named(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "a.json").write_bytes(content)
    with pytest.raises(ConfigurationError, match="restart the agent"):
        Client(agent=tmp_path / "a")


async def test_an_agent_keeps_its_files_private_and_replaces_no_other(agent: LocalAgent) -> None:
    assert {stat.S_IMODE(path.stat().st_mode) for path in agent.path.parent.iterdir()} == {0o600}
    (notes := agent.path.with_name("notes.json")).write_text("{}")
    for path, why in ((agent.path, "another agent"), (notes, "no socket"), (notes.with_suffix(""), "would replace")):
        with pytest.raises(OSError, match=why):
            await serving(agent.client, path).__aenter__()
    assert notes.read_text() == "{}"
    assert await (await agent.worker()).get("k") is None


@pytest.mark.parametrize("lead_us", [0, 10**9, -(10**9)])
async def test_a_late_beat_does_not_set_a_workers_clock_back(lead_us: int) -> None:
    clock = AgentClock()
    for late_us in (0, 60_000_000):
        clock.note(now_us() + lead_us - late_us)
        assert lead_us - 100 <= clock.lead_us <= lead_us


async def test_many_readers_of_one_large_value_share_its_answer(
    agent: LocalAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumcache.agent.session.HELD_BYTES_MAX", 5 << 20)
    monkeypatch.setattr("quorumcache.agent.session.UNREAD_BYTES_MAX", 1 << 20)
    await (cache := await agent.worker()).set("page", page := random.randbytes(100_000))
    for _ in range(100):  # The worker's window opens.
        await asyncio.gather(*(cache.get(f"other{number}") for number in range(20)))
    assert set(await asyncio.gather(*(cache.get("page") for _ in range(300)))) == {page}
    assert not agent.running._events["dropped"]
    assert not any(session.held_bytes() for session in agent.running._sessions)


def test_the_queue_of_answers_copies_no_body_and_shares_equal_large_ones() -> None:
    queue, large = AnswerQueue(), bytes(LARGE_BYTES)
    grown_bytes = sum(queue.add(b"head", body) for body in (large, bytes(LARGE_BYTES), b"1", b"1"))
    assert LARGE_BYTES < grown_bytes == queue.size_bytes < 2 * LARGE_BYTES
    parts = queue.take()
    assert parts == [b"head", large, b"head", large, b"head", b"1", b"head", b"1"]
    assert parts[1] is parts[3] is large
    assert queue.size_bytes == 0
