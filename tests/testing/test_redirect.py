"""Users' tests get their own clusters, and leave that of the shell alone."""

import asyncio
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path

import pytest

import sim
from quorumcache import Misuse, OutcomeUnknown, SyncClient, Unavailable, early_clients, under_test
from quorumcache.client.environment import FOLLOWERS
from quorumcache.core.config import to_toml
from quorumcache.files.key_files import write_key_file
from quorumcache.testing import LocalCluster, pytest_plugin
from quorumcache.testing.redirect import Redirect
from tests.support.agents import LocalAgent

ROOT = Path(__file__).parents[2]
PATH = {"PYTHONPATH": str(ROOT)}
ENTRY_POINT = "quorumcache.early_clients"
PLUGIN = "quorumcache.testing.pytest_plugin"
APP = """
import os
from quorumcache import Client, SyncClient

cache, async_cache = SyncClient(serializer="json"), Client(serializer="json")
worker = SyncClient(agent=os.environ.get("SHOP_AGENT"), serializer="json")
visits, near, exact = cache.counter("visits"), cache.near(staleness="1h"), worker.namespace("exact")
outbox = cache.outbox("outbox")
later = outbox.counter("visits")

@cache.cached(key=lambda value: "price", serializer="annotation", lock="exact")
def price(value) -> int:
    return value

@async_cache.cached(key=lambda value: "stock")
async def stock(value):
    return value

def work(value):
    assert [exact.incr("orders") for _ in range(2)] == [1, 2]
    assert price(value) == value
    worker.set("price", value)
    visits.add()
    later.add()
    outbox.flush()
    assert (visits.value(), near.get("price")) == (2, value)
    later.add()
"""
USERS_TESTS = """
import asyncio, os, subprocess, sys
import pytest
import app
from quorumcache import Misuse, SyncClient
from quorumcache.core.config import NamespaceInfo
from quorumcache.frameworks.django import QuorumCache

SHELL = os.environ.get("QUORUMCACHE_CLUSTER", "")
private = None if SHELL else SyncClient(namespace="private", key="/missing.key", data_keys="/missing.keys")
backend, located = QuorumCache("", {}), QuorumCache(SHELL, {})

@pytest.fixture
def quorumcache_options():
    return {"tls": False}

@pytest.mark.parametrize("value", [1, 2])
def test_blocking(quorumcache_sync_client, value):
    app.work(value)
    assert quorumcache_sync_client.get("price") == b"%d" % value
    assert {app.cache.get("price") for _ in range(50)} == {value}
    assert asyncio.run(app.stock(value)) == value
    assert backend.add("django", value) and located.get("django") == value
    app.cache.close()

@pytest.mark.asyncio
@pytest.mark.parametrize("value", [3, 4])
async def test_async(quorumcache_cluster, value):
    assert await app.stock(value) == value
    await asyncio.to_thread(app.work, value)
    with pytest.raises(Misuse, match="use quorumcache_sync_cluster"):
        SyncClient().get("price")

@pytest.fixture
def dotenv(monkeypatch):
    monkeypatch.setenv("QUORUMCACHE_CLUSTER", SHELL)

def test_subprocess(dotenv, quorumcache_sync_cluster):
    subprocess.run([sys.executable, "-c", "import app; app.work(5)"], check=True)
    assert app.cache.get("price") == 5
    with pytest.raises(Misuse, match="no namespace 'private'"):
        (private or SyncClient(namespace="private")).get("k")

@pytest.mark.skipif(bool(SHELL), reason="that cluster lacks the namespace")
@pytest.mark.parametrize("quorumcache_options", [{"namespaces": [NamespaceInfo("private", encryption="client")]}])
def test_namespaces(quorumcache_sync_cluster):
    private.set("k", b"v")
    assert private.get("k") == b"v"

def test_no_fixture():
    if SHELL:
        with app.cache, app.worker, SyncClient(serializer="json") as fresh:
            assert [cache.get("price") for cache in (app.cache, app.worker, fresh)] == [42] * 3
        return
    calls = (app.visits.add, app.later.add, lambda: app.price(1), lambda: SyncClient().get("k"))
    for call in (*calls, lambda: backend.get("k")):
        with pytest.raises(Misuse, match="QUORUMCACHE_CLUSTER"):
            call()
"""
CONFTEST = f"""
import pytest
import app
pytest_plugins = [{PLUGIN!r}]

@pytest.fixture(autouse=True)
def _clean(request):
    yield
    if "quorumcache_sync_cluster" in request.fixturenames:
        app.worker.delete("price")
"""
FORK = """
import os, time
from quorumcache import Client

file = (outbox := Client().outbox("outbox"))._courier().file
outbox._store = lambda *change: file.run(outbox._deposit(*change))
outbox.counter("n").add()
if not os.fork():
    file, end_s = outbox._courier().file, time.time() + 30
    while file.run(lambda tables: tables.has_waiting()) and time.time() < end_s:
        time.sleep(0.1)
"""


@pytest.fixture
def no_shell(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("QUORUMCACHE_CLUSTER", "QUORUMCACHE_KEY", "SHOP_AGENT"):
        monkeypatch.delenv(name, raising=False)


@pytest.fixture
def shell(no_shell, tmp_path, monkeypatch):
    """Name a cluster and its agent in the environment, and check at the end that nobody has written there."""
    with LocalCluster(tls=False) as cluster:
        (tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        write_key_file(tmp_path / "writer.key", cluster.writers["default"], role="writer")
        agent = cluster.run(LocalAgent(cluster).start())
        monkeypatch.setenv("QUORUMCACHE_CLUSTER", str(tmp_path / "cluster.toml"))
        monkeypatch.setenv("QUORUMCACHE_KEY", str(tmp_path / "writer.key"))
        monkeypatch.setenv("SHOP_AGENT", str(agent.path))
        (cache := cluster.sync_client()).set("price", b"42")
        yield
        cluster.run(agent.stop())
        keys = [key for info in cache.configuration.namespaces for key in cache.namespace(info.name).keys("")]
        assert (keys, cache.get("price")) == (["price"], b"42")


def run_pytest(*arguments):
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"} | PATH
    command = [sys.executable, "-m", "pytest", "-q", "--tb=short", "-p", ENTRY_POINT, *arguments]
    done = subprocess.run(command, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.thorough
@pytest.mark.parametrize(("where", "workers"), [("shell", 0), ("no_shell", 1)])
def test_clients_of_modules_follow_the_fixtures(request, where, workers):
    request.getfixturevalue(where)
    Path("app.py").write_text(APP)
    Path("conftest.py").write_text(CONFTEST)
    Path("test_app.py").write_text(USERS_TESTS)
    plugins = ("-p", "pytest_asyncio.plugin", "-p", "xdist.plugin", f"-n{workers}")
    run_pytest(*plugins, "-Werror", "-oasyncio_default_fixture_loop_scope=function", "-oquorumcache_hide_shell=false")


@pytest.mark.thorough
def test_the_tests_of_the_fastapi_example_pass(shell):
    run_pytest(shutil.copytree(ROOT / "examples/fastapi-shop", "example"))


def test_pytest_loads_the_early_module_by_itself(pytestconfig):
    assert pytestconfig.pluginmanager.get_plugin(ENTRY_POINT) is early_clients


def test_pytest_may_load_the_plugin_before_the_early_module(tmp_path):
    """In an editable install, pytest has not marked the module for rewriting before the plugin imports it."""
    environment = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"} | PATH
    (tmp_path / "test_nothing.py").write_text("def test_nothing(): pass")
    command = [sys.executable, "-m", "pytest", "-Werror", "-p", PLUGIN]
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


EARLIER_PLUGIN = """
import pytest
from app import cache

@pytest.fixture(autouse=True)
def empty_cache(request):
    if "quorumcache_sync_cluster" in request.fixturenames:
        cache.delete("price")
"""
LEFT_THREAD = """
import threading, pytest
from app import cache
from quorumcache import Misuse

go, errors = threading.Event(), []

def late_job():
    go.wait()
    with pytest.raises(Misuse, match="is hidden") as raised:
        cache.set("price", 0)
    errors.append(raised)

job = threading.Thread(target=late_job, daemon=True)

def test_first(quorumcache_sync_cluster):
    assert cache.get("price") is None
    job.start()

def test_second(quorumcache_sync_cluster):
    cache.set("price", 1)

def test_third():
    go.set()
    job.join()
    assert errors

def test_fourth():
    with pytest.raises(Misuse, match="is hidden"):
        cache.clear()
"""
HIDDEN = """
import subprocess, sys, pytest
import app
from quorumcache import Misuse

def test_with_a_fixture(quorumcache_sync_cluster):
    app.work(1)

def test_without():
    for call in (lambda: app.worker.set("price", 0), app.later.add, lambda: app.price(0)):
        with pytest.raises(Misuse, match="hidden by quorumcache_hide_shell"):
            call()
    done = subprocess.run([sys.executable, "-c", "import app; app.worker.set('price', 0)"], capture_output=True)
    assert b"is hidden" in done.stderr
"""


@pytest.mark.thorough
def test_neither_an_earlier_plugin_nor_a_thread_that_outlasts_its_test_reaches_the_shell(shell):
    Path("app.py").write_text(APP)
    Path("earlier.py").write_text(EARLIER_PLUGIN)
    Path("conftest.py").write_text(f"pytest_plugins = ['earlier', {PLUGIN!r}]")
    Path("test_app.py").write_text(LEFT_THREAD)
    run_pytest()


@pytest.mark.thorough
def test_the_plugin_hides_the_shell_for_the_whole_run(shell):
    Path("app.py").write_text(APP)
    Path("pytest.ini").write_text(f"[pytest]\naddopts = -p {PLUGIN}\n")
    Path("conftest.py").write_text("import app, pytest\nwith pytest.raises(Exception):\n    app.cache.set('price', 0)")
    Path("test_app.py").write_text(HIDDEN)
    run_pytest()
    assert not Path("outbox").exists()


@pytest.mark.thorough
def test_the_setting_also_hides_the_shell_from_a_client_that_an_earlier_plugin_made(shell):
    Path("app.py").write_text("from quorumcache import SyncClient\ncache = SyncClient()")
    Path("pytest.ini").write_text("[pytest]\nquorumcache_hide_shell = true")
    Path("test_app.py").write_text(
        "import app, pytest, quorumcache\n"
        "def test_hidden():\n    with pytest.raises(quorumcache.Misuse): app.cache.delete('price')"
    )
    run_pytest("-p", "app")


@pytest.mark.thorough
def test_the_setting_names_no_cluster_to_a_project_whose_cache_is_optional(no_shell):
    Path("pytest.ini").write_text("[pytest]\nquorumcache_hide_shell = true")
    Path("conftest.py").write_text("import os\nassert 'QUORUMCACHE_CLUSTER' not in os.environ")
    Path("test_app.py").write_text("def test_nothing(): pass")
    run_pytest("-p", PLUGIN)


@pytest.mark.thorough
def test_the_cluster_of_a_doctest_starts_before_its_other_fixtures(shell):
    Path("conftest.py").write_text(
        "import pytest, quorumcache\n"
        "@pytest.fixture(autouse=True)\ndef a_cleanup(): assert not quorumcache.SyncClient().exists('price')\n"
        "@pytest.fixture(autouse=True)\ndef cluster(quorumcache_sync_cluster): pass"
    )
    Path("test_guide.txt").write_text(">>> 1\n1\n")
    run_pytest("-p", PLUGIN)


def test_the_cluster_starts_first_without_the_private_attribute_of_pytest():
    item = object.__new__(pytest.Function)
    item.fixturenames = ["cleanup", "quorumcache_sync_cluster"]
    pytest_plugin.pytest_runtest_setup(item)
    assert item.fixturenames == ["quorumcache_sync_cluster", "cleanup"]


def test_a_typed_cached_function_follows_to_a_cluster_with_another_first_namespace(no_shell, monkeypatch):
    Path("cluster.toml").write_text(to_toml((stopped := LocalCluster(namespace="shop")).signed))
    write_key_file("writer.key", stopped.writers["default"], role="writer")
    monkeypatch.setenv("QUORUMCACHE_CLUSTER", "cluster.toml")
    with closing(SyncClient(key="writer.key")) as cache:
        stock = cache.cached(lambda: 3, key="stock", serializer=int)
        with redirected():
            assert (stock(), cache.get("stock") is not None) == (3, True)


def test_siblings_of_an_outbox_keep_their_merge_rule_in_a_test(no_shell):
    with closing(SyncClient(serializer="json")) as cache:
        peak = (outbox := cache.outbox("outbox", durability="process")).siblings("peak", merge=max)
        with redirected():
            for load in range(70):  # A writer has room for 64 siblings.
                peak.write(load)
                outbox.flush(timeout=30)
            assert cache.siblings("peak", merge=max).value() == 69


@contextmanager
def redirected():
    with LocalCluster(tls=False, writers=["default", "other"]) as cluster:
        redirect = Redirect(cluster.signed, cluster.writers).begin()
        try:
            yield cluster
        finally:
            redirect.end()


@pytest.mark.parametrize("has_shell", [False, True])
def test_clients_of_modules_follow_the_simulator(no_shell, monkeypatch, has_shell):
    if has_shell:
        Path("cluster.toml").write_text(to_toml((stopped := LocalCluster()).signed))
        write_key_file("writer.key", stopped.writers["default"], role="writer")
        monkeypatch.setenv("QUORUMCACHE_CLUSTER", "cluster.toml")
        monkeypatch.setenv("QUORUMCACHE_KEY", "writer.key")
    exec(APP, app := {})
    with closing(app["cache"]):
        sim.check(lambda cluster: app["work"](7), seeds=range(2), faults=0)


def test_connected_clients_return_to_their_cluster(shell):
    exec(APP, app := {})
    with app["cache"], app["worker"]:
        assert (app["price"](0), app["near"].get("price")) == (42, 42)
        before = dict(os.environ)
        with redirected():
            app["work"](7)
        assert (app["price"](0), app["near"].get("price"), app["worker"].get("price")) == (42, 42, 42)
        assert (app["outbox"].flush().delivered, dict(os.environ)) == (0, before)


def test_a_module_that_a_test_has_imported_uses_the_shell_afterwards(shell):
    with redirected():
        exec(APP, app := {})
        app["work"](7)
    assert not Path("outbox").exists()
    with app["cache"], app["worker"]:
        assert {app[name].get("price") for name in ("cache", "near", "worker") for _ in range(50)} == {42}
        assert (app["outbox"].flush().delivered, Path("outbox").exists()) == (0, True)


def test_the_data_keys_of_a_test_do_not_outlast_it(shell):
    with SyncClient() as cache:
        with redirected():
            exact = cache.namespace("exact")
        assert exact._twin._operations._keyring is cache._twin._operations._keyring is None


def test_a_real_cluster_may_be_named_like_a_test(shell):
    with SyncClient(shutil.copy("cluster.toml", "quorumcache-test-1.toml")) as cache:
        assert cache._twin._operations.connection not in FOLLOWERS


@pytest.mark.thorough
def test_an_idle_fork_delivers_the_temporary_outbox(no_shell):
    with redirected() as cluster:
        done = subprocess.run([sys.executable, "-c", FORK], env=os.environ | PATH, capture_output=True)
        assert (cluster.sync_client().counter("n").value(), Path("outbox").exists()) == (1, False), done.stderr


@pytest.mark.parametrize("has_simulator", [False, True])
def test_a_program_that_only_imports_test_tools_hears_of_a_missing_cluster(
    no_shell, monkeypatch, caplog, has_simulator
):
    monkeypatch.setattr(under_test, "allowed_by", "sim.check" if has_simulator else None)
    with ThreadPoolExecutor() as outside_pytest:
        error = outside_pytest.submit(exec, "from quorumcache import Client; Client()", {}).exception()
    assert "only under sim.check" in caplog.text if has_simulator else isinstance(error, Misuse)


def test_a_client_keeps_a_named_cluster_and_a_key_of_the_test(shell, tmp_path):
    with redirected() as cluster, SyncClient(tmp_path / "cluster.toml") as named:
        assert (named.get("price"), SyncClient().get("price")) == (b"42", None)
        assert SyncClient(key=cluster.writers["other"]).writer == cluster.writers["other"].public


def test_a_client_of_a_module_survives_kills_and_seeds_repeat(no_shell):
    exec("from quorumcache import Client\ncache = Client(namespace='exact')", app := {})

    async def program(cluster):
        starts = []

        async def worker():
            starts.append(1)
            while True:
                with suppress(Unavailable, OutcomeUnknown):
                    await app["cache"].incr("starts")
                    return await asyncio.sleep(2)

        await asyncio.gather(sim.process(worker), sim.process(worker))
        return len(starts), (await app["cache"].read("starts")).header

    def run():
        return sim.check(program, seeds=[0], timeline="at 1 s kill client 1; at 2 s heal")[0]

    assert (first := run())[0] == 3
    exec("other = Client()", app)
    assert run() == first
    with pytest.raises(Misuse, match="which cluster"):
        asyncio.run(app["cache"].get("starts"))
