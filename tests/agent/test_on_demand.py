"""Workers with `agent="auto"` start their agent. They are processes, because no agent starts under pytest."""

import asyncio
import os
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from quorumcache import Client, DataKeys, SyncClient
from quorumcache.agent import on_demand
from quorumcache.core.config import NamespaceInfo, to_toml
from quorumcache.files.data_keys import write_data_keys
from quorumcache.files.key_files import write_key_file
from quorumcache.testing import LocalCluster
from quorumcache.wire.keys import SigningKey
from tests.support.monitoring import until

pytestmark = pytest.mark.real_time
SPACES = [NamespaceInfo("hidden", encryption="client", hide_keys=True), NamespaceInfo("exact", type="exact")]
HEAD = """
import contextlib, os, sys, psutil, pytest, quorumcache
from quorumcache.driver.namespace.operations import operations_of

def client(key="writer.key", **options):
    return quorumcache.SyncClient(".", key=key, agent="auto", **{"namespace": "exact", "timeout": 60} | options)

def is_direct(cache):
    return operations_of(cache._twin).engine.has_sessions

def agent_of(cache):
    path = operations_of(cache._twin).engine.knowledge.address.path
    (agent,) = [each for each in psutil.process_iter(["cmdline"]) if str(path) in (each.info["cmdline"] or ())]
    return agent, path

def kill_agent(cache):
    agent, _ = agent_of(cache)
    agent.kill()
    with contextlib.suppress(psutil.NoSuchProcess):
        while agent.num_threads() > 1 or agent.status() != psutil.STATUS_ZOMBIE:
            os.sched_yield()
"""


class Machine:
    """Runs workers in the cluster's directory, with a temporary directory of their own."""

    def __init__(self, cluster: Path, temporary: Path) -> None:
        self.cluster = cluster
        self.temporary = temporary
        self.head = HEAD
        self.private = temporary / f"quorumcache-{os.geteuid()}"

    def start(self, program: str, **variables: str) -> subprocess.Popen[str]:
        inherited = {name: text for name, text in os.environ.items() if not name.startswith("QUORUMCACHE_")}
        return subprocess.Popen(
            [sys.executable, "-c", self.head + program],
            cwd=self.cluster,
            env=inherited | {"TMPDIR": str(self.temporary)} | variables,
            stderr=subprocess.PIPE,
            text=True,
        )

    def run(self, program: str, **variables: str) -> str:
        """Return the worker's log. Its pipe ends only if the agent has not inherited it."""
        worker = self.start(program, **variables)
        log = worker.communicate()[1]
        assert worker.returncode == 0, log
        return log

    def agents(self) -> list[psutil.Process]:
        return [
            each
            for each in psutil.process_iter(["cmdline"])
            if any(word.startswith(f"{self.private}/") for word in each.info["cmdline"] or ())
        ]


@pytest.fixture(scope="module")
def cluster_directory() -> Iterator[Path]:
    with LocalCluster(tls=False, max_skew=0.02, namespaces=SPACES) as cluster, tempfile.TemporaryDirectory() as name:
        Path(name, "cluster.toml").write_text(to_toml(cluster.signed))
        write_key_file(Path(name, "writer.key"), cluster.writers["default"], role="writer")
        write_key_file(Path(name, "stranger.key"), SigningKey.generate(), role="writer")
        write_data_keys(Path(name, "data.keys"), DataKeys.generate())
        yield Path(name)


@pytest.fixture
def machine(cluster_directory: Path) -> Iterator[Machine]:
    with tempfile.TemporaryDirectory() as name:  # pytest's paths are too long for a socket.
        machine = Machine(cluster_directory, Path(name))
        try:
            yield machine
        finally:
            for agent in machine.agents():
                with suppress(psutil.NoSuchProcess):
                    agent.kill()


def test_workers_that_start_at_once_share_one_detached_agent(machine: Machine) -> None:
    program = """
os.set_inheritable(os.open("cluster.toml", os.O_RDONLY), True)
client().incr("shared")
assert not psutil.Process().children() and "aiohttp" not in sys.modules
"""
    for worker in [machine.start(program) for _ in range(3)]:
        assert (worker.communicate()[1], worker.returncode) == ("", 0)
    (agent,) = machine.agents()
    assert agent.cwd() == "/"
    assert os.getsid(agent.pid) != os.getsid(0)
    assert [Path(each.path).suffix for each in agent.open_files()] == [".log"]
    with SyncClient(machine.cluster, key=machine.cluster / "writer.key", namespace="exact") as direct:
        assert direct.get("shared") == b"3"
    agent.send_signal(signal.SIGTERM)
    asyncio.run(until(lambda: not machine.agents()))
    assert not list(machine.private.iterdir())


@pytest.mark.parametrize("gevent_options", [None, "", "thread=False"])
def test_the_next_call_replaces_a_killed_agent(machine: Machine, gevent_options: str | None) -> None:
    if gevent_options is not None:
        pytest.importorskip("gevent")
        machine.head = f"from gevent import monkey; monkey.patch_all({gevent_options})" + HEAD
    machine.run("""
cache = client(namespace="hidden", data_keys="data.keys")
cache.set("k", b"first")
kill_agent(cache)
cache.set("other", b"second")
assert cache.get("k") == b"first" and not is_direct(cache)
direct = quorumcache.SyncClient(".", key="writer.key", namespace="hidden", data_keys="data.keys")
assert direct.get("other") == b"second"
""")
    assert len(machine.agents()) == 1


def test_a_hung_agent_is_replaced_and_ends_when_it_wakes(machine: Machine) -> None:
    machine.run("""
cache = client()
agent, path = agent_of(cache)
agent.suspend()
while agent.status() != psutil.STATUS_STOPPED:
    os.sched_yield()
os.utime(path, (0, 0))  # It has hung for long.
cache.set("k", b"after the hang")
assert not is_direct(cache)
agent.resume()
""")
    asyncio.run(until(lambda: len(machine.agents()) == 1))


async def test_an_agent_that_waits_for_the_nodes_does_not_look_hung(
    machine: Machine, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(on_demand.Agent, "start", lambda _: asyncio.Event().wait())
    socket_file = on_demand.SocketFile(machine.temporary / "agent.sock")
    with socket_file.listener:
        serving = asyncio.create_task(on_demand.serve(Client(machine.cluster, namespace="exact"), socket_file))
        for _ in range(2):
            os.utime(socket_file.path, (0, 0))
            await until(lambda: socket_file.path.stat().st_mtime > 0)
        serving.cancel()
        await asyncio.wait([serving])


@pytest.mark.parametrize(
    ("gevent_options", "change", "reason"),
    [
        (None, "shutil.rmtree(os.environ['TMPDIR'])", "No such file"),
        (None, "path.parent.chmod(0o755)", "no private directory"),
        ("", "address._settings = replace(address._settings, version='0.1')", "runs quorumcache 0.1, but"),
        ("thread=False", "sys.executable = sys.prefix = sys.base_prefix = '/bin/uwsgi'", "neither sys.executable"),
    ],
)
def test_a_worker_outlives_an_agent_that_cannot_start_again(
    machine: Machine, gevent_options: str | None, change: str, reason: str
) -> None:
    if gevent_options is not None:
        pytest.importorskip("gevent")
        machine.head = f"from gevent import monkey; monkey.patch_all({gevent_options})" + HEAD
    log = machine.run(f"""
import shutil
from msgspec.structs import replace
cache = client(data_keys="data.keys")
hidden = cache.namespace("hidden")
address = operations_of(cache._twin).engine.knowledge.address
path = address.path
with cache.lock("outlives", ttl=60):
    hidden.set("before", b"1")
    kill_agent(cache)
    {change}
    hidden.set("after", b"2")
direct = quorumcache.SyncClient(".", key="writer.key", namespace="hidden", data_keys="data.keys")
assert (hidden.get("before"), direct.get("after"), cache.get("outlives")) == (b"1", b"2", None)
""")
    assert log.count("connects to the nodes directly") == 1
    assert reason in log
    assert not machine.agents()


def test_an_agent_in_a_worker_serves_no_forked_process_and_ends_with_its_client(machine: Machine) -> None:
    machine.run("""
import time
cache = client()
address = operations_of(cache._twin).engine.knowledge.address
kill_agent(cache)
sys.executable = sys.prefix = sys.base_prefix = "/bin/uwsgi"
assert cache.incr("forked") == 1
if not (child := os.fork()):
    os._exit(cache.incr("forked"))
assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 2
assert cache.incr("forked") == 3
cache.close()
while psutil.Process().net_connections("tcp"):
    time.sleep(0.05)
assert not address._in_worker.is_running
""")


def test_an_agent_in_a_worker_releases_a_transaction_before_it_answers(machine: Machine) -> None:
    """It dies with the program, and would leave the keys blocked as a crash does."""
    machine.run("""
cache = client()
address = operations_of(cache._twin).engine.knowledge.address
kill_agent(cache)
sys.executable = sys.prefix = sys.base_prefix = "/bin/uwsgi"
for _ in range(5):
    with cache.transaction() as transaction:
        transaction.set("from", b"0")
        transaction.set("to", b"1")
    assert not operations_of(address._in_worker._agent.client).engine.knowledge.is_releasing
""")


def test_a_restart_without_any_way_out_is_an_outage_that_names_its_causes(machine: Machine) -> None:
    machine.run("""
cache = client()
kill_agent(cache)
sys.executable = sys.prefix = sys.base_prefix = "/bin/uwsgi"
sys.modules["aiohttp"] = None
with pytest.raises(quorumcache.Unavailable, match="cannot start.*neither sys.executable.*directly.*aiohttp"):
    cache.get("k")
""")


def test_no_worker_gets_the_agent_of_another_key(machine: Machine) -> None:
    machine.run("""
client().set("k", b"v")
stranger = client("stranger.key")
with pytest.raises(quorumcache.PermissionDenied, match="not among"):
    stranger.set("k", b"other")
assert not is_direct(stranger)
""")
    assert len(machine.agents()) == 2


def test_the_variable_gives_backends_an_agent_and_they_sign_with_their_key(machine: Machine) -> None:
    program = """
import argparse
from quorumcache.frameworks.flask import QuorumCache
assert not is_direct(quorumcache.SyncClient(namespace="exact"))
QuorumCache(namespace="exact").set("object", argparse.Namespace(a=1))
assert "aiohttp" not in sys.modules
del os.environ["QUORUMCACHE_AGENT"]
assert QuorumCache(namespace="exact", timeout=59).get("object").a == 1
"""
    assert not machine.run(program, QUORUMCACHE_CLUSTER=".", QUORUMCACHE_KEY="writer.key", QUORUMCACHE_AGENT="auto")
    assert len(machine.agents()) == 1


@pytest.mark.parametrize(
    ("setup", "reason"),
    [
        ("os.mkdir(private); os.chmod(private, 0o755)", "no private directory"),
        ("os.symlink(os.environ['TMPDIR'], private)", "no private directory"),
        ("os.geteuid = lambda: 54321", "no private directory"),
        ("os.environ['TMPDIR'] += '/missing'", "No such file"),
        ("sys.executable = sys.prefix = sys.base_prefix = '/bin/uwsgi'", "neither sys.executable"),
        ("quorumcache.client.auto_agent.VERSION = '0.1'", "runs quorumcache 0.1, but"),
    ],
)
def test_without_a_possible_agent_a_client_connects_directly(machine: Machine, setup: str, reason: str) -> None:
    log = machine.run(f"""
import quorumcache.client.auto_agent
private = {str(machine.private)!r}
{setup}
caches = client(), client()
caches[0].set("k", b"v")
assert is_direct(caches[0]) and caches[1].get("k") == b"v"
""")
    assert log.count("connects to the nodes directly") == 1
    assert reason in log
    assert not machine.agents()


def test_no_agent_starts_under_pytest(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TMPDIR", str(machine.temporary))
    with SyncClient(machine.cluster, key=machine.cluster / "writer.key", namespace="exact", agent="auto") as cache:
        cache.set("k", b"v")
    assert not list(machine.temporary.iterdir())


async def test_an_agent_without_workers_ends(machine: Machine, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(on_demand, "LOOK_S", 0.001)
    socket_file = on_demand.SocketFile(machine.temporary / "agent.sock")
    await on_demand.serve(Client(machine.cluster, namespace="exact"), socket_file)
    assert not list(machine.temporary.iterdir())


async def test_a_replaced_agent_ends_and_leaves_the_new_socket(machine: Machine) -> None:
    earlier, later = (on_demand.SocketFile(machine.temporary / "agent.sock") for _ in range(2))
    with later.listener:
        await on_demand.serve(Client(machine.cluster, namespace="exact"), earlier)
        assert later.is_reachable()
