"""Blocking workers of `quorumcache agent`, which runs as a process."""

import asyncio
import os
import signal
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorumcache import Client, DataKeys, DeadlineExceeded, Misuse, OutcomeUnknown, SyncClient, Unavailable
from quorumcache.core.config import NamespaceInfo, to_toml
from quorumcache.files.data_keys import write_data_keys
from quorumcache.files.key_files import write_key_file
from quorumcache.frameworks.clients import close_all
from quorumcache.frameworks.django import QuorumCache as DjangoCache
from quorumcache.frameworks.flask import QuorumCache
from quorumcache.testing import LocalCluster
from tests.support.monitoring import until

pytestmark = pytest.mark.real_time
SPACES = [
    NamespaceInfo("exact", type="exact"),
    NamespaceInfo("counts", type="counter"),
    NamespaceInfo("hidden", encryption="client", hide_keys=True),
]
OPTIONS = f"agent --cluster . --key writer.key --data-keys data.keys --socket agent.sock --group {os.getgid()}"


class Host:
    def __init__(self, directory: Path) -> None:
        self.path = directory / "agent.sock"
        self.start()

    def start(self, *options: str) -> None:
        command = [sys.executable, "-m", "quorumcache.cli", *OPTIONS.split(), *options]
        self.agent = subprocess.Popen(command, cwd=self.path.parent, stderr=subprocess.PIPE)
        assert any(line.startswith(b"Serving cluster") for line in self.agent.stderr)

    def end(self, number: int) -> int:
        with self.agent:
            self.agent.send_signal(number)
        return self.agent.returncode

    def run(self, program: str) -> None:
        head = f"import os, sys, threading, quorumcache\ncache = quorumcache.SyncClient(agent={str(self.path)!r})\n"
        subprocess.run([sys.executable, "-c", head + program], check=True)


@pytest.fixture(scope="module")
def host() -> Iterator[Host]:
    with LocalCluster(tls=False, max_skew=0.02, namespaces=SPACES) as cluster, tempfile.TemporaryDirectory() as name:
        (Path(name) / "cluster.toml").write_text(to_toml(cluster.signed))
        write_key_file(Path(name) / "writer.key", cluster.writers["default"], role="writer")
        write_data_keys(Path(name) / "data.keys", DataKeys.generate())
        yield (host := Host(Path(name)))
        assert host.end(signal.SIGTERM) == 0
        assert not host.path.exists()


def test_a_worker_needs_no_key_no_thread_and_no_aiohttp(host: Host) -> None:
    assert stat.S_IMODE(host.path.stat().st_mode) == 0o660
    host.run("""
hidden = cache.namespace("hidden")
hidden.set("k", b"v")
assert hidden.get("k") == b"v" and cache.namespace("exact").incr("n") == 1
assert threading.active_count() == 1
assert cache.namespace("exact").append("text", b"v") == 1
import quorumcache.frameworks.django, quorumcache.frameworks.flask
assert not {"aiohttp", "websockets"} & set(sys.modules)
""")


def test_forked_workers_get_their_own_answers(host: Host) -> None:
    host.run("""
cache.set_many({"parent": b"", "child": b""})
cache.get("parent")
name = "parent" if os.fork() else "child"
for number in range(30):
    cache.set(name, value := f"{name} {number}".encode())
    assert cache.get(name) == value and (number < 20 or cache.touch(name, 60))
assert name == "child" or os.wait()[1] == 0
""")


def test_a_worker_without_an_event_loop_deletes_a_large_value(host: Host) -> None:
    with SyncClient(agent=host.path, namespace="exact") as cache:
        cache.set("large", bytes(1_100_000))
        host.run('exact = cache.namespace("exact"); assert exact.exists("large"); exact.delete("large")')
        assert not cache.exists("large")


def test_the_lock_of_a_dead_worker_ends(host: Host) -> None:
    host.run('with cache.namespace("exact").lock("job", ttl=1, renew=True): os._exit(0)')
    with SyncClient(agent=host.path, namespace="exact") as cache, cache.lock("job", ttl=30, wait=30) as lock:
        assert lock.token


def test_a_blocking_call_outlasts_a_stopped_and_a_killed_agent(host: Host) -> None:
    cache = SyncClient(agent=host.path)
    cache.set("k", b"first")
    host.agent.send_signal(signal.SIGSTOP)
    os.waitpid(host.agent.pid, os.WUNTRACED)
    with pytest.raises(OutcomeUnknown):
        cache.namespace(timeout=0.1).set("k", b"handed over")
    with pytest.raises(DeadlineExceeded):
        cache.namespace(timeout=0.1).set("k", b"not handed over")
    host.end(signal.SIGKILL)
    with pytest.raises(Unavailable, match="nothing was sent: the agent"):
        cache.set("k", b"lost")
    host.start()
    assert cache.get("k") == b"first"
    cache.close()
    with pytest.raises(Misuse, match="closed"):
        cache.get("k")


def test_a_loop_that_stood_still_during_a_restart_writes_at_once(host: Host) -> None:
    with asyncio.Runner() as runner:
        runner.run((cache := Client(agent=host.path)).set("k", b"before"))
        host.end(signal.SIGTERM)
        host.start()
        runner.run(cache.set("k", b"after"))
        assert runner.run(cache.get("k")) == b"after"
        runner.run(cache.close())


@pytest.mark.parametrize("namespace", ["default", "exact"])
def test_a_backend_takes_the_agent_before_the_environment(
    host: Host, namespace: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("QUORUMCACHE_CLUSTER", "elsewhere")
    cache = QuorumCache(agent=host.path, namespace=namespace)
    try:
        assert [cache.add("n", 1), cache.add("n", 5), cache.inc("n"), cache.delete("n")] == [True, False, 2, True]
    finally:
        close_all()


def test_after_sigterm_the_agent_serves_until_its_workers_have_left(host: Host) -> None:
    host.end(signal.SIGTERM)
    host.start("--stop-wait", "3600")
    with SyncClient(agent=host.path) as cache:
        host.agent.terminate()
        assert any(b"stopping when" in line for line in host.agent.stderr)
        host.run('cache.set("last", b"words")')
        assert cache.get("last") == b"words"
    assert host.agent.wait(60) == 0
    host.end(signal.SIGTERM)
    host.start()


@pytest.mark.parametrize("namespace", [None, "hidden"])
def test_blocking_programs_start_before_their_agent(host: Host, namespace: str | None, tmp_path: Path) -> None:
    path = host.path.with_name(f"run-{namespace}") / host.path.name
    django = DjangoCache("", {"OPTIONS": {"AGENT": path, "NAMESPACE": namespace, "IGNORE_EXCEPTIONS": True}})
    flask, cache = QuorumCache(agent=path, namespace=namespace), SyncClient(agent=path, namespace=namespace)
    page = cache.cached(key="page", ttl=60)(lambda: b"loaded")
    try:
        django.set("early", 1)
        assert (django.get("early"), django.add("early", 1), django.delete("early")) == (None, False, False)
        assert django.get_or_set("early", lambda: 2) == asyncio.run(django.aget_or_set("early", lambda: 2)) == 2
        assert page() == b"loaded"
        (outbox := cache.outbox(tmp_path)).counter(f"early {namespace}").add()
        with pytest.raises(Unavailable):
            flask.get("early")
        path.parent.symlink_to(host.path.parent)
        assert outbox.flush(60).delivered == 1
        asyncio.run(until(lambda: django.add("early", 3)))
        assert (django.incr("early"), page()) == (4, b"loaded")
        asyncio.run(until(lambda: cache.get("page")))
    finally:
        cache.close()
        close_all()
