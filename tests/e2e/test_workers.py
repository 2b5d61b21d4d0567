"""One module with a client, a near cache, a watch, locks, write-behind and Django's cache works in the workers of real
gunicorn, uWSGI and Celery.

The module uses its objects when it is imported. So a server that forks after the import copies open sessions.
"""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import AsyncIterator, Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from quorumcache.core.config import NamespaceInfo
from quorumcache.net.serving.http_server import free_ports
from quorumcache.testing import LocalCluster
from tests.support.user_program import ENVIRONMENT, PRELUDE, run_program, write_cluster_files

pytestmark = [pytest.mark.thorough, pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")]

UWSGI = Path(sys.executable).with_name("uwsgi")
JOBS_COUNT = 12
MODULE = """
from quorumcache.driver.blocking import keeper as keepers
keepers.LONE_CALLS_MIN = 1

cache, async_cache = connect(serializer="json"), connect(Client, serializer="json")
near, exact = cache.near(staleness=60), cache.namespace("exact")

@cache.cached(ttl=60)
def double(number):
    return 2 * number

users, lock = SyncWriteBehind(cache, SqliteStore("app.db", serializer="json"), queue="queue.db"), exact.lock("one", 60)

from django.conf import settings
options = {"BACKEND": "quorumcache.frameworks.django.QuorumCache", "LOCATION": ".", "OPTIONS": {"key": "writer.key"}}
settings.configure(CACHES={"default": options})
from django.core.cache import cache as django_cache
django_cache.add("jobs", 0, None)
with lock:
    assert django_cache.get("jobs") is not None

def in_new_loop(coroutine):
    loop = asyncio.new_event_loop()
    try:
        return loop.run_until_complete(coroutine)
    finally:
        loop.close()

def job(number):
    key = f"job:{number}"
    with cache.watch(key=key) as watch:
        for turn in range(10):
            cache.set(key, [number, turn])
            assert cache.get(key) == [number, turn]
        assert watch.next(timeout=60).key == key
    assert near.get(key) == [number, 9] and double(number) == 2 * number
    users.set(f"row:{number}", number)
    with exact.lock("job", 60):
        jobs = django_cache.incr("jobs")
    direct = cache._dispatcher.keeper.calls_count
    return {"jobs": jobs, "count": exact.incr("count"), "process": os.getpid(), "direct": direct}

def application(environ, start_response):
    body = json.dumps(job(int(environ["PATH_INFO"][1:]))).encode()
    start_response("200 OK", [("Content-Length", str(len(body)))])
    return [body]

near.get("imported")
while not cache._dispatcher.keeper.calls_count:
    cache.get("imported")
"""
CELERY = """
from celery import Celery
os.makedirs("queue", exist_ok=True)
app = Celery(broker="filesystem://")
app.conf.broker_transport_options = {"data_folder_in": "queue", "data_folder_out": "queue", "polling_interval": 0.05}
app.conf.worker_prefetch_multiplier = 20
in_new_loop(async_cache.get("imported"))

@app.task(name="work")
def work(number):
    in_new_loop(async_cache.set(f"result:{number}", job(number)))

for number in range(JOBS_COUNT):
    work.delay(number)
"""


@pytest.fixture
async def cluster(tmp_path: Path) -> AsyncIterator[LocalCluster]:
    async with LocalCluster(op_time=30.0, namespaces=[NamespaceInfo("exact", type="exact")]) as cluster:
        await asyncio.sleep(0.2)  # The nodes shake hands with each other while computing still takes no time.
        write_cluster_files(cluster, tmp_path)
        (tmp_path / "site_app.py").write_text(PRELUDE + MODULE, encoding="utf-8")
        yield cluster


@contextmanager
def _server(directory: Path, command: list[Any], stop: signal.Signals) -> Iterator[subprocess.Popen[bytes]]:
    """Run a server. Fail if it does not end at the signal `stop`, or if its log has a traceback."""
    log = directory / "log"
    environment = ENVIRONMENT | {"C_FORCE_ROOT": "1", "XDG_RUNTIME_DIR": str(directory)}
    with log.open("wb") as out:
        server = subprocess.Popen(command, cwd=directory, env=environment, stdout=out, stderr=out, process_group=0)
    try:
        yield server
        server.send_signal(stop)
        server.wait(60)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)
        server.wait()
        print(text := log.read_text(encoding="utf-8"))
    assert "Traceback" not in text
    assert "because of a bug" not in text


def _request_jobs(directory: Path, command_for: Callable[[str], list[Any]], stop: signal.Signals) -> None:
    address = f"127.0.0.1:{free_ports(1)[0]}"
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))

    def request(number: int) -> Any:
        while True:
            try:
                with opener.open(f"http://{address}/{number}", timeout=90) as response:
                    return json.load(response)
            except urllib.error.URLError as error:
                if not isinstance(error.reason, ConnectionRefusedError) or server.poll() is not None:
                    raise
                time.sleep(0.1)

    with _server(directory, command_for(address), stop) as server, ThreadPoolExecutor(4) as threads:
        results = list(threads.map(request, range(JOBS_COUNT)))
        while not results[-1]["direct"]:  # Lone calls, until a worker has used the blocking driver.
            results.append(request(len(results)))
        _check(results, server)
    _check_rows(directory, len(results))


def _check(results: list[Any], server: subprocess.Popen[bytes]) -> None:
    assert sorted(result["count"] for result in results) == list(range(1, len(results) + 1))
    assert sorted(result["jobs"] for result in results) == list(range(1, len(results) + 1))
    assert server.pid not in {result["process"] for result in results}


def _check_rows(directory: Path, count: int) -> None:
    """Check that the database has the write of each job, at the latest after the next start."""
    text = f"""
        with connect(serializer="json") as cache:
            SyncWriteBehind(cache, store := SqliteStore("app.db", serializer="json"), queue="queue.db").close()
            say(len(cache._run(store.load([f"row:{{number}}" for number in range({count})]))))
            cache._run(store.close())
    """
    assert run_program(directory, text) == [count]


@pytest.mark.parametrize("preload", [[], ["--preload"]], ids=["import in each worker", "preload"])
@pytest.mark.parametrize("worker", ["sync", "gthread --threads 4", "gevent"], ids=lambda text: text.split()[0])
async def test_gunicorn(cluster: LocalCluster, tmp_path: Path, worker: str, preload: list[str]) -> None:
    pytest.importorskip("gunicorn")

    def command_for(address: str) -> list[Any]:
        options = f"--bind {address} --workers 2 --timeout 90 --worker-class {worker}".split()
        return [sys.executable, "-m", "gunicorn", *options, *preload, "site_app"]

    await asyncio.to_thread(_request_jobs, tmp_path, command_for, signal.SIGTERM)


@pytest.mark.skipif(not UWSGI.exists(), reason="needs `pip install uwsgi`, and a compiler for that")
@pytest.mark.parametrize("more", ["", "--threads 4", "--lazy-apps"])
async def test_uwsgi(cluster: LocalCluster, tmp_path: Path, more: str) -> None:
    def command_for(address: str) -> list[Any]:
        options = f"--http-socket {address} --master --processes 2 --need-app --module site_app {more}".split()
        return [UWSGI, "--virtualenv", sys.prefix, *options]

    await asyncio.to_thread(_request_jobs, tmp_path, command_for, signal.SIGINT)


@pytest.mark.nightly
async def test_celerys_prefork_pool(cluster: LocalCluster, tmp_path: Path) -> None:
    pytest.importorskip("celery")
    (tmp_path / "tasks.py").write_text(PRELUDE + MODULE + CELERY.replace("JOBS_COUNT", str(JOBS_COUNT)), "utf-8")
    options = "-A tasks worker --pool prefork --concurrency 2 --max-tasks-per-child 4 --without-mingle --without-gossip"
    keys, client = [f"result:{number}" for number in range(JOBS_COUNT)], await cluster.client(serializer="json")
    loop = asyncio.get_running_loop()

    def run() -> None:
        with _server(tmp_path, [sys.executable, "-m", "celery", *options.split()], signal.SIGTERM) as server:
            while len(results := asyncio.run_coroutine_threadsafe(client.get_many(keys), loop).result()) < JOBS_COUNT:
                assert server.poll() is None
                assert "Traceback" not in (tmp_path / "log").read_text(encoding="utf-8")
                time.sleep(0.2)
            _check(list(results.values()), server)
        _check_rows(tmp_path, JOBS_COUNT)

    await asyncio.to_thread(run)
