"""The threads of a simulated program wait on virtual time, and pools keep their sizes."""

import asyncio
import contextlib
import queue
import select
import threading
import time
from concurrent import futures

import anyio
import pytest

import sim

EVENT_OF_MODULE = threading.Event()
LOCK_OF_MODULE = threading.Lock()
POOL_OF_MODULE = futures.ThreadPoolExecutor(1)


def once(program, **settings):
    return sim.check(program, [0], faults=0, **settings)[0]


@pytest.mark.parametrize(
    "wait",
    [
        EVENT_OF_MODULE.wait,
        lambda s: threading.Semaphore(0).acquire(timeout=s),
        lambda s: threading.Barrier(2).wait(s),
        lambda s: (lock := threading.Lock()).acquire() and lock.acquire(timeout=s),
        lambda s: (condition := threading.Condition()).acquire() and condition.wait_for(bool, s),
        lambda s: queue.Queue().get(timeout=s),
        lambda s: queue.SimpleQueue[int]().get(timeout=s),
        lambda s: futures.Future().result(s),
        lambda s: futures.wait([futures.Future()], s),
    ],
)
def test_a_timeout_takes_virtual_time(wait) -> None:
    def program(_cluster):
        with contextlib.suppress(queue.Empty, TimeoutError, threading.BrokenBarrierError):
            wait(1.3)
        return round(time.monotonic(), 1)

    assert once(program) == 1.3


def increment(cache, guard):
    with guard:
        cache.set("n", cache.get("n", 0) + 1)


@pytest.mark.parametrize(("threads", "lock", "total"), [(1, "", 3), (3, "own", 3), (3, "module", 3), (3, "", 1)])
def test_only_threads_without_a_lock_lose_updates(threads: int, lock: str, total: int) -> None:
    def program(cluster):
        cache = cluster.sync_client(serializer="json")
        guard = {"own": threading.RLock(), "module": LOCK_OF_MODULE, "": contextlib.nullcontext()}[lock]
        with futures.ThreadPoolExecutor(threads) as pool:
            for _ in range(3):
                pool.submit(increment, cache, guard)
        return cache.get("n")

    assert once(program, round_trip_ms=20) == total


def test_a_pool_of_one_runs_its_jobs_in_order_in_each_run_and_leaves_no_thread() -> None:
    def job():
        time.sleep(1)
        return round(time.monotonic())

    async def program(_cluster):
        return await asyncio.gather(*(asyncio.get_running_loop().run_in_executor(POOL_OF_MODULE, job) for _ in "abc"))

    threads = threading.enumerate()
    assert once(program) == once(program) == [1, 2, 3]
    assert threading.enumerate() == threads


def test_async_code_can_leave_a_pool_whose_job_still_runs() -> None:
    async def program(_cluster):
        with futures.ThreadPoolExecutor(1) as pool:
            job = asyncio.get_running_loop().run_in_executor(pool, time.sleep, 3)
            await asyncio.wait([job], timeout=1)
        await job
        return round(time.monotonic())

    assert once(program) == 3


def test_an_event_wakes_a_thread_and_a_deadlock_shows_its_line() -> None:
    async def program(_cluster):
        asyncio.get_running_loop().call_later(1, (event := threading.Event()).set)
        return await asyncio.to_thread(event.wait, 60), round(time.monotonic())

    assert once(program) == (True, 1)
    with pytest.raises(AssertionError, match=r"(?s)A thread waits at.*Event\(\).wait"):
        once(lambda _: threading.Event().wait(), time_s_max=1)


def test_other_waits_are_refused() -> None:
    async def in_the_loop(_cluster):
        threading.Event().wait(1)

    for program in (in_the_loop, lambda _: select.select([], [], [], 1)):
        with pytest.raises(sim.BadSetting, match="cannot simulate"):
            once(program)


@pytest.mark.slow
def test_a_program_can_print_in_a_notebook() -> None:
    import nbformat
    from nbclient import NotebookClient

    code = "import sim\nasync def program(_): print('hello', flush=True)\nsim.check(program, [0], faults=0)"
    notebook = NotebookClient(nbformat.v4.new_notebook(cells=[nbformat.v4.new_code_cell(code)]), timeout=120).execute()
    assert "hello\n" in [output.get("text") for output in notebook.cells[0].outputs]


def test_threads_and_task_groups_of_anyio_survive_a_kill() -> None:
    async def server(cluster):
        cache = await anyio.to_thread.run_sync(cluster.sync_client)
        await anyio.sleep(1)
        async with anyio.create_task_group() as group:
            for _ in range(2):
                group.start_soon(anyio.to_thread.run_sync, cache.counter("n").add)
        return await anyio.to_thread.run_sync(cache.counter("n").value)

    assert once(lambda cluster: sim.process(server, cluster), timeline="at 0.5 s kill client 1; at 1 s heal") == 2


@pytest.mark.thorough
def test_plain_handlers_of_fastapi_race() -> None:
    fastapi, httpx = pytest.importorskip("fastapi"), pytest.importorskip("httpx")

    async def program(cluster):
        app, cache = fastapi.FastAPI(), await asyncio.to_thread(cluster.sync_client, serializer="json")

        def dependency():
            yield cache

        @app.middleware("http")
        async def passing(request, call_next):
            return await call_next(request)

        @app.post("/visit")
        def visit(own=fastapi.Depends(dependency)):  # noqa: B008
            increment(own, contextlib.nullcontext())
            own.counter("n").add()

        async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://shop.invalid") as web:
            await asyncio.gather(web.post("/visit"), web.post("/visit"))
        return await asyncio.to_thread(lambda: (cache.get("n"), cache.counter("n").value()))

    assert once(program, round_trip_ms=20) == (1, 2)
