"""One list of duties for all five servers, as real processes (docs/reference/servers.md)."""

import asyncio
import json
import re
import signal
import socket
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from quorumcache import QuorumCacheError, SyncClient
from quorumcache.cli.kept_ports import is_free
from quorumcache.core.config import NamespaceInfo
from quorumcache.files.founding import found_cluster
from quorumcache.net.serving.accepting import KEEPALIVE_IDLE_S
from quorumcache.net.serving.http_server import free_ports
from quorumcache.ops.health import judge
from quorumcache.ops.readiness import blockers
from quorumcache.ops.survey import survey

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")

FILES_MAX, CLIENT_FILES_MAX, UNRESERVED_FILES_MAX = 128, 96, 112
#: Each process has few open files, and its syncs wait while the file `hangs` exists.
PROGRAM = f"""
import os, resource, runpy, time
resource.setrlimit(resource.RLIMIT_NOFILE, ({FILES_MAX}, {FILES_MAX}))
def hanging(sync):
    def call(descriptor):
        while os.path.exists("hangs"):
            time.sleep(0.02)
        sync(descriptor)
    return call
os.fsync, os.fdatasync = hanging(os.fsync), hanging(os.fdatasync)
exec(os.environ["FIRST"])
runpy.run_module("quorumcache.cli", run_name="__main__")
"""
#: A server -> its command, and the metric that counts refused clients.
SERVERS = {
    "node": ("node --name n0 --storage sqlite --data-dir data", "node_refused_sessions_total"),
    "agent": ("agent --socket agent.sock --metrics-listen 127.0.0.1:{metrics}", "server_refused_clients_total"),
    "gateway": (
        "gateway --port {port} --database 0=fast --metrics-listen 127.0.0.1:{metrics}",
        "server_refused_clients_total",
    ),
    "http": ("http --port {port}", "server_refused_clients_total"),
    "dashboard": ("dashboard --port {port}", "server_refused_clients_total"),
}


def until(condition: Callable[[], object]) -> None:
    end_s = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < end_s
        time.sleep(0.02)


def request(port: int, method: str, path: str) -> tuple[int, str]:
    with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
        connection.request(method, path)
        return (response := connection.getresponse()).status, response.read().decode()


class Site:
    """A cluster of one node. A write to its namespace `fast` takes one round trip."""

    def __init__(self, stack: ExitStack) -> None:
        self.stack = stack
        self.path = Path(
            stack.enter_context(tempfile.TemporaryDirectory())
        )  # pytest's paths are too long for a socket.
        self.node_port, self.port, self.metrics_port = free_ports(3)
        self.founded = found_cluster(
            f=0,
            shards=4,
            addresses=[f"127.0.0.1:{self.node_port}"],
            tls=False,
            namespaces=[NamespaceInfo("fast", mode="primary")],
            op_time_us=30_000_000,
        )
        self.founded.write(self.path)

    def client(self, **options: object) -> SyncClient:
        options = options or {"cluster": self.founded.signed, "key": self.founded.writers["default"]}
        return self.stack.enter_context(closing(SyncClient(namespace="fast", connect_timeout=1, **options)))

    def status(self) -> dict[str, object]:
        return json.loads(request(self.node_port, "GET", "/v1/status")[1])


class Server:
    def __init__(self, site: Site, kind: str, first: str = "") -> None:
        self.site, self.kind, self._log = site, kind, site.path / f"{kind}.log"
        self.port = site.node_port if kind == "node" else site.port
        self.metrics_port = site.metrics_port if kind in ("agent", "gateway") else self.port
        words = SERVERS[kind][0].format(port=site.port, metrics=site.metrics_port).split()
        with self._log.open("w") as log:
            command = [sys.executable, "-c", PROGRAM, *words, "--cluster", "."]
            self.process = subprocess.Popen(command, cwd=site.path, stderr=log, env={"FIRST": first})
        site.stack.callback(self.process.wait)
        site.stack.callback(self.process.kill)
        until(lambda: re.search("is ready|Serving|dashboard is at", self.log) or self.process.poll() is not None)
        assert self.process.poll() is None, self.log

    @property
    def log(self) -> str:
        return self._log.read_text()

    @property
    def files_count(self) -> int:
        return len(list(Path(f"/proc/{self.process.pid}/fd").iterdir()))

    def connect(self) -> socket.socket:
        if self.kind != "agent":
            return socket.create_connection(("127.0.0.1", self.port), timeout=60)
        with ExitStack() as on_failure:
            link = on_failure.enter_context(socket.socket(socket.AF_UNIX))
            link.connect(str(self.site.path / "agent.sock"))
            on_failure.pop_all()
        return link

    def is_listening(self) -> bool:
        with suppress(ConnectionError, FileNotFoundError), self.connect():
            return True
        return False

    def use(self, key: str) -> str:
        """Write `key` over a new connection, or load the dashboard. Return "OK" or the error."""
        if self.kind == "gateway":
            with self.connect() as link:
                link.sendall(f"SET {key} value\r\n".encode())
                return link.recv(200).decode().strip("+\r\n")
        if self.kind in ("http", "dashboard"):
            status, text = request(self.port, *(("PUT", f"/v1/fast/{key}") if self.kind == "http" else ("GET", "/")))
            return "OK" if status < 300 else text
        with closing(self.site.client(**{"agent": self.site.path / "agent.sock"} if self.kind == "agent" else {})) as x:
            try:
                x.set(key, b"value")
            except QuorumCacheError as error:
                return str(error)
        return "OK"


@pytest.fixture
def site() -> Iterator[Site]:
    with ExitStack() as stack:
        yield Site(stack)


def finds_vanished_clients(server: Server) -> None:
    def has_keepalive_timer() -> bool:
        ports = f":{server.port:04X}", f":{link.getsockname()[1]:04X}"
        rows = (line.split() for line in Path("/proc/net/tcp").read_text().splitlines())
        timers = [row[5].split(":") for row in rows if (row[1][-5:], row[2][-5:]) == ports]
        return any(kind == "02" and int(ticks, 16) <= 100 * KEEPALIVE_IDLE_S for kind, ticks in timers)

    if server.kind != "agent":  # The system ends the Unix sockets of a dead process.
        with server.connect() as link:
            until(has_keepalive_timer)


def keeps_descriptors_and_refuses_clients(server: Server) -> None:
    def is_refused() -> bool:
        for _ in range(min(8, CLIENT_FILES_MAX - server.files_count)):
            leaked.enter_context(server.connect())
        is_full = server.files_count >= CLIENT_FILES_MAX
        return is_full and bool(re.search("open files|max number of clients", server.use("refused")))

    with ExitStack() as leaked:
        until(is_refused)
        for _ in range(FILES_MAX):
            last = leaked.enter_context(server.connect())
        assert re.search(b"open files|max number of clients", last.recv(500))
        until(lambda: server.files_count <= UNRESERVED_FILES_MAX)
    until(lambda: server.files_count < CLIENT_FILES_MAX // 2)
    assert server.use("served") == "OK"
    assert re.search(f"further clients are refused.* {FILES_MAX} open files", server.log)
    assert re.search(
        f"\nquorumcache_{SERVERS[server.kind][1]} [1-9]", request(server.metrics_port, "GET", "/metrics")[1]
    )


def answers_begun_work_when_it_stops(server: Server) -> None:
    site = server.site
    with ThreadPoolExecutor(1) as pool, server.connect():  # An idle client does not hold up the stop.
        before = site.status()["entries"]
        (site.path / "hangs").touch()
        answer = pool.submit(server.use, "last")
        until(answer.done if server.kind == "dashboard" else lambda: site.status()["entries"] != before)
        server.process.terminate()
        until(lambda: not server.is_listening())
        if server.kind != "dashboard":
            with pytest.raises(subprocess.TimeoutExpired):
                server.process.wait(1.5)
        (site.path / "hangs").unlink()
        assert answer.result() == "OK"
        assert server.process.wait(60) == 0


@pytest.mark.parametrize("kind", SERVERS)
def test_a_server_does_its_duties(site: Site, kind: str) -> None:
    node = Server(site, "node")
    server = node if kind == "node" else Server(site, kind)
    server.process.send_signal(signal.SIGHUP)
    finds_vanished_clients(server)
    keeps_descriptors_and_refuses_clients(server)
    answers_begun_work_when_it_stops(server)
    assert re.search("has stopped|n0 stops", server.log)
    assert "Traceback" not in server.log


def test_a_node_whose_disk_is_slow_says_so_and_is_not_ready(site: Site) -> None:
    slowed = "lambda file, sync=sqlite.sync: (time.sleep(0.3 * os.path.exists('slow')), sync(file))"
    node = Server(
        site,
        "node",
        f"from quorumcache.storage import sqlite, stalls; stalls.SLOW_SYNC_S = 0.25; sqlite.sync = {slowed}",
    )
    cache, configuration = site.client(), site.founded.configuration

    def write_until(condition: Callable[[], object]) -> None:
        until(lambda: cache.set("key", b"value") or condition())

    (site.path / "slow").touch()
    write_until(lambda: "the disk of n0 is slow" in node.log)
    assert "its disk is slow" in request(node.port, "GET", "/readyz")[1]
    reports = asyncio.run(survey(configuration, timeout_s=30))
    health = judge(configuration, reports)
    assert [each.kind for each in (*health.problems, *health.notes)] == ["slow_disk"]
    assert "its disk is slow" in blockers(configuration, reports)["n0"]
    (site.path / "slow").unlink()
    write_until(lambda: "no longer counts as slow" in node.log and request(node.port, "GET", "/readyz")[0] == 200)


def test_up_does_not_announce_a_server_whose_port_is_taken(tmp_path: Path) -> None:
    port = next(port for port in free_ports(20) if is_free(port + 1))
    words = ["up", "--f", "0", "--no-http", "--no-redis", "--no-agent", "--base-port", str(port)]
    with socket.create_server(("127.0.0.1", port + 1)), (log := tmp_path / "log").open("w") as output:
        up = subprocess.Popen([sys.executable, "-m", "quorumcache.cli", *words], stdout=output, stderr=output)
        try:
            until(lambda: "Logs are in" in log.read_text() or up.poll() is not None)
        finally:
            up.terminate()
            up.wait(60)
    assert f"Dashboard  did not start: port {port + 1} is taken" in log.read_text()
    assert "http://" not in log.read_text()
    assert up.returncode == 3


def test_a_node_whose_disk_hangs_says_so_everywhere_and_still_stops_in_time(site: Site) -> None:
    first = "from quorumcache.net.serving import stopping as s; s.DRAIN_S_MAX, s.STOP_S_MAX = 0.5, 1"
    node = Server(site, "node", f"{first}; from quorumcache.storage import stalls; stalls.CALL_S_MAX = 1")

    def hang() -> None:
        (site.path / "hangs").touch()
        with pytest.raises(QuorumCacheError):
            site.client().namespace(timeout=1).set("key", b"value")
        until(lambda: request(node.port, "GET", "/readyz")[0] == 503)

    hang()
    assert "disk" in request(node.port, "GET", "/readyz")[1]
    assert re.search("\nquorumcache_node_disk_stalled_seconds [1-9]", request(node.port, "GET", "/metrics")[1])
    configuration = site.founded.configuration
    health = judge(configuration, asyncio.run(survey(configuration, timeout_s=30)))
    assert [each.kind for each in (*health.problems, *health.notes)] == ["stalled"]
    until(lambda: "the disk of n0 has not answered" in node.log)
    (site.path / "hangs").unlink()
    until(lambda: "answers again" in node.log and request(node.port, "GET", "/readyz")[0] == 200)

    hang()
    node.process.terminate()
    assert node.process.wait(60) == 8
    assert "without finishing its stop" in node.log
