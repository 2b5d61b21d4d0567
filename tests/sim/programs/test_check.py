"""`sim.check` finds the bugs of users' programs, explains them, and leaves the process as it was."""

import asyncio
import contextlib
import random
import secrets
import socket
import subprocess
import sys
import threading
import time
import uuid
from collections import Counter
from datetime import UTC, datetime
from functools import partial
from time import monotonic

import pytest

import sim
from quorumcache import SyncClient
from quorumcache.core import messages as m
from quorumcache.core.model import slot_of
from quorumcache.net.dialing.peers import Peers
from quorumcache.testing import LocalCluster
from quorumcache.wire import codec
from sim.machines.nodes import NodeProgram
from tests.sim.programs.user_bugs import PROGRAMS, insist, repeated_incr

each_program = pytest.mark.parametrize("program", PROGRAMS)
NO_FAULTS = "at 0 s end"


def report_of(program, *seeds, **options) -> str:
    with pytest.raises(AssertionError) as raised:
        sim.check(program, *seeds, **options)
    return str(raised.value)


@pytest.mark.thorough
@each_program
def test_the_default_seeds_find_a_common_bug(program) -> None:
    report = report_of(program)
    assert "AssertionError: the bug" in report
    assert "no fault" not in report
    assert "differently" not in report


@each_program
@pytest.mark.parametrize(
    "count", [pytest.param(5, marks=pytest.mark.thorough), pytest.param(300, marks=pytest.mark.slow)]
)
def test_a_mended_program_passes(program, count: int) -> None:
    assert len(sim.check(partial(program, is_mended=True), range(count))) == count


@each_program
async def test_the_same_function_runs_with_a_local_cluster(program) -> None:
    async with LocalCluster(tls=False) as cluster:
        await program(cluster, is_mended=True)


@pytest.mark.thorough
def test_the_last_line_of_a_report_replays_it_in_another_process() -> None:
    report = report_of(partial(repeated_incr, is_mended=False), writers=["shop"])
    assert "(user_bugs.py:" in report
    imports = "from functools import partial; from tests.sim.programs.user_bugs import *; "
    done = subprocess.run([sys.executable, "-c", imports + report.split("Replay: ")[1]], capture_output=True, text=True)
    assert report in done.stderr
    assert "FAULT: client" in done.stdout


def test_a_report_has_only_the_needed_faults_of_a_timeline() -> None:
    async def write(cluster):
        cache = await cluster.client()
        await asyncio.sleep(2)
        await cache.set("k", b"v")

    noise = (
        "at 0 s let n3 lie stale; at 0.1 s pause n2; at 0.2 s heal; at 0.2 s pause n2; at 0.3 s heal; at 0.4 s cut n2"
    )
    report = report_of(write, [0], timeline=f"{noise}; at 0.5 s heal; at 1 s kill n0 n1; at 9 s heal")
    faults = [f"  at 1.000 s: {node} crashes, and is down for 8 s" for node in ("n0", "n1")]
    assert report.splitlines()[:4] == ["write fails with seed 0. It needs 2 faults:", *faults, ""]
    assert 'await cache.set("k", b"v")' in report
    assert "sim.calm()" in report


@pytest.mark.parametrize("fault", ["kill n0 n1", "cut n0 n1", "pause n0 n1", "let n0 n1 lie silent"])
def test_each_fault_takes_effect_and_heals(fault: str) -> None:
    async def write(cluster):
        cache = await cluster.client(timeout=1)
        await insist(lambda: cache.set("k", b"v"))
        return monotonic()

    assert sim.check(write, [0], timeline=f"at 0 s {fault}; at 3 s end")[0] > 3


@pytest.mark.thorough
def test_a_program_that_never_ends_shows_where_each_task_waits() -> None:
    async def worker():
        await asyncio.Queue().get()

    async def stuck(cluster):
        await cluster.client()
        await asyncio.gather(worker(), worker(), asyncio.sleep(float("inf")))

    async def spinning(cluster):
        while True:  # noqa: ASYNC110
            await asyncio.sleep(0)

    report = report_of(stuck)
    for words in ("time_s_max", "2 tasks wait at", "await asyncio.Queue().get()", "await asyncio.gather("):
        assert words in report
    assert "await asyncio.sleep(0)" in report_of(spinning, events_max=1000)


def test_only_errors_that_nobody_handles_fail_a_run() -> None:
    async def fail():
        pytest.fail("forgotten")

    async def program(cluster, handles):
        await asyncio.wait([task := asyncio.create_task(fail())])
        return handles and str(task.exception())

    assert sim.check(partial(program, handles=True), [0], faults=0) == ["forgotten"]
    assert "Failed: forgotten" in report_of(partial(program, handles=False))


def test_state_that_outlives_a_run_is_pointed_out() -> None:
    runs = []

    async def program(cluster):
        runs.append(cluster)
        assert len(runs) == 1

    assert "Create all of the program's state inside it" in report_of(program)


@pytest.mark.thorough
def test_hours_pass_on_every_clock_and_keys_expire() -> None:
    def clocks():
        return time.time(), monotonic(), time.perf_counter_ns() / 1e9, datetime.now(UTC).timestamp()

    async def program(cluster):
        cache, loop = await cluster.client(), asyncio.get_running_loop()
        await cache.set("k", b"v", ttl="4h")
        before = clocks()
        async with cache.namespace("exact").lock("renewed", ttl="3h", renew=True):
            await asyncio.sleep(2 * 3600)
            await asyncio.gather(*(asyncio.to_thread(time.sleep, 3600) for _ in range(2)))
            assert await asyncio.to_thread(lambda: asyncio.run_coroutine_threadsafe(cache.get("k"), loop).result())
        time.sleep(2 * 3600)  # noqa: ASYNC251
        hours = {round((now - then) / 3600, 2) for now, then in zip(clocks(), before, strict=True)}
        return hours, await cache.get("k", strict=True)

    assert sim.check(program, [0], timeline=NO_FAULTS) == [({5}, None)]


@pytest.mark.thorough
def test_the_replies_to_one_frame_may_need_several_frames() -> None:
    async def program(cluster):
        await (await cluster.client()).set("k", bytes(900_000))
        digest, replies = cluster.configuration.digest, asyncio.Queue()
        async with Peers(cluster.configuration, [0], None) as peers:
            peers.on_reply = lambda node, reply: replies.put_nowait(reply)
            peers.send(((0,), m.ReadFull(number, digest, [slot_of(b"default", b"k")])) for number in range(20))
            return [len(codec.encode(await replies.get())) > 900_000 for _ in range(20)]

    assert sim.check(program, [0], timeline=NO_FAULTS, time_s_max=30) == [[True] * 20]


@pytest.mark.thorough
def test_a_peer_that_returns_gets_no_request_of_the_rounds_that_a_recovery_has_given_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answer, asked = NodeProgram._answer, Counter[tuple[type, int]]()

    def count_and_answer(node, session, requests):
        if node.node.index == 0:
            asked.update((type(each), each.shard) for each in requests if isinstance(each, m.Report | m.ExactReport))
        return answer(node, session, requests)

    async def program(cluster):
        cache = await cluster.client()
        await cache.set("k", b"v")
        await asyncio.sleep(5)
        asked.clear()
        await asyncio.sleep(120)
        return await cache.get("k", strict=True)

    monkeypatch.setattr(NodeProgram, "_answer", count_and_answer)
    assert sim.check(program, [0], timeline="at 6 s wipe n1; at 7 s heal; at 7.01 s cut n0; at 90 s heal") == [b"v"]
    assert 1 <= max(asked.values()) <= 2


@pytest.mark.thorough
def test_a_watch_and_a_short_lock_survive_idle_minutes() -> None:
    async def program(cluster):
        first, second = await cluster.client(), await cluster.client()
        async with first.watch("k") as changes, second.namespace("exact").lock("lock", ttl=20, renew=True):
            change = asyncio.ensure_future(anext(changes))
            await asyncio.sleep(100)
            await second.set("k", b"v")
            async with asyncio.timeout(2):
                return type(await change).__name__

    assert sim.check(program, [0], timeline=NO_FAULTS) == ["WatchEvent"]


async def test_the_seed_decides_random_numbers_also_inside_another_loop() -> None:
    async def draw(cluster):
        return random.random(), random.Random().random(), secrets.token_hex(), await asyncio.to_thread(uuid.uuid4)

    def process():
        return random.getstate(), time.time, monotonic, asyncio.current_task(), threading.enumerate()

    before = process()
    first, again, other = sim.check(draw, [1, 1, 2], faults=0)
    assert first == again
    assert set(first).isdisjoint(other)
    assert process() == before
    assert datetime.now(UTC).year > 2023


async def spin(_cluster) -> None:
    while monotonic() < 1:
        pass


@pytest.mark.parametrize(
    ("act", "words"),
    [
        (lambda _: socket.socket(), "a real socket"),
        (lambda _: asyncio.to_thread(socket.socket), "a real socket"),
        (lambda _: asyncio.start_server(print, "127.0.0.1", 0), "a real socket"),
        (lambda _: subprocess.run([sys.executable, "-V"]), "another process"),
        (lambda _: threading.Thread(name="mine").start(), "the thread 'mine'"),
        (lambda _: asyncio.new_event_loop(), "a second event loop"),
        (lambda cluster: SyncClient(cluster.signed).get("k"), "a blocking call in the event loop"),
    ],
)
def test_a_real_resource_is_refused_even_if_the_program_catches_that(act, words: str) -> None:
    async def program(cluster):
        with contextlib.suppress(Exception):
            await act(cluster)

    with pytest.raises(sim.BadSetting, match=f"cannot simulate {words}"):
        sim.check(program)


@pytest.mark.skipif(sys.platform == "win32", reason="needs setitimer")
def test_code_that_blocks_for_ever_is_interrupted(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sim.machines.threads.BLOCKED_S_MAX", 0.1)
    with pytest.raises(sim.BadSetting, match="without an await"):
        sim.check(spin)
    (lock := threading.Lock()).acquire()
    with pytest.raises(sim.BadSetting, match="a thread that waits"):
        sim.check(lambda _: asyncio.to_thread(lock.acquire))
    lock.release()
    for thread in threading.enumerate():
        if thread.name == "simulated thread":
            thread.join()


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ({"program": None}, "without calling it"),
        ({"seeds": 30}, r"range\(30\)"),
        ({"seeds": []}, "nothing was checked"),
        ({"writers": "shop"}, "a list of names"),
        ({"timeline": "at 1 s cut n9"}, "no node 'n9'"),
        ({"timeline": "at 1 s wipe client 1"}, "a client can only be"),
        ({"timeline": "at 1 s cut client 0"}, "client 1 to client 100"),
        ({"timeline": "at 0.1 s cut client 3"}, "client 3, which never connects"),
        ({"timeline": "at 0.1 s kill client 1"}, "no sim.process has connected it"),
    ],
)
def test_a_bad_argument_gets_a_clear_error(options, words: str) -> None:
    with pytest.raises(sim.BadSetting, match=words):
        sim.check(**{"program": repeated_incr, **options})


def test_a_program_whose_calls_come_faster_than_they_end_is_refused_for_overload() -> None:
    async def flood(cluster):
        cache, calls = await cluster.client(), []
        await asyncio.sleep(1)
        for _ in range(12):
            calls += [asyncio.ensure_future(cache.get(f"page:{len(calls) + number}")) for number in range(250)]
            await asyncio.sleep(0.1)
        return {str(error) for error in await asyncio.gather(*calls, return_exceptions=True) if error}

    (errors,) = sim.check(flood, [0], timeline="at 1 s pause n0; at 1 s pause n1; at 2.5 s heal")
    assert errors
    assert all("overloaded" in error for error in errors)
