"""Services report their start to systemd, and a node says what is wrong with its directory or its address."""

import asyncio
import logging
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import AsyncExitStack, contextmanager
from pathlib import Path

import pytest

from quorumcache.cli.node import _log_start, _start
from quorumcache.client import Client
from quorumcache.errors import Unavailable
from quorumcache.files.founding import Founded, found_cluster
from quorumcache.files.sealrecord import SealRecord
from quorumcache.net.serving.http_server import free_ports
from quorumcache.node import RunningNode
from quorumcache.node.data_place import DataPlace
from quorumcache.storage import SqliteStorage
from tests.support.command_line import run


def found(directory: Path, f: int = 0, host: str = "127.0.0.1") -> Founded:
    founded = found_cluster(f=f, shards=4, addresses=[f"{host}:{x}" for x in free_ports(3 * f + 1)], tls=False)
    founded.write(directory)
    return founded


def node_of(founded: Founded, directory: Path, index: int = 0, **options: object) -> RunningNode:
    record = SealRecord(directory / f"keys/node-n{index}.seals", founded.nodes[index].public)
    return RunningNode(founded.configuration, founded.nodes[index], record=record, **options)


@pytest.mark.skipif(sys.platform != "linux", reason="systemd runs on Linux")
def test_services_report_only_a_successful_start_and_ignore_sighup(tmp_path: Path) -> None:
    @contextmanager
    def service(words: str) -> Iterator[subprocess.Popen[bytes]]:
        command = [sys.executable, "-m", "quorumcache.cli", *words.split(), "--cluster", "."]
        with subprocess.Popen(command, cwd=tmp_path, env=os.environ | {"NOTIFY_SOCKET": address}) as process:
            try:
                yield process
            finally:
                process.send_signal(signal.SIGHUP)
                process.terminate()

    found(tmp_path)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind("")  # Linux chooses an abstract name.
        manager.settimeout(60)
        address = f"@{manager.getsockname()[1:].decode()}"
        with service("node --name n0") as node:
            assert manager.recv(64) == b"READY=1"
            with service("gateway --unix-socket s --unix-socket-mode 660 --processes 2") as gateway:
                assert manager.recv(64) == b"READY=1"
                assert (tmp_path / "s").stat().st_mode & 0o777 == 0o660
            with service("gateway --unix-socket missing/s") as failing:
                failing.wait(60)
        assert (node.returncode, gateway.returncode, failing.returncode) == (0, 0, 3)
        manager.setblocking(False)
        with pytest.raises(BlockingIOError):
            manager.recv(64)


@pytest.mark.parametrize("wrong", ["data-n0", None])
async def test_a_node_that_misses_its_database_names_its_place_and_the_way_back(
    tmp_path: Path, wrong: str | None, caplog: pytest.LogCaptureFixture
) -> None:
    async def count_with(data: str | None) -> int:
        place = DataPlace(record, data and tmp_path / data / "entries.sqlite")
        await (node := node_of(founded, tmp_path, storage=data and SqliteStorage(tmp_path / data))).start()
        place.note_start("n0", resumed=node.resumed)
        async with Client(founded.signed, key=founded.writers["default"]) as client:
            await client.set("starts", starts := await client.get("starts", b"") + b".")
        await node.stop()
        return len(starts)

    founded, record = found(tmp_path), tmp_path / "keys/node-n0.seals"
    assert await count_with("first") == 1
    (tmp_path / "first").rename(tmp_path / "données")
    assert await count_with("données") == 2
    assert "begins empty" not in caplog.text
    assert await count_with(wrong) == 1
    assert f"was last in {tmp_path / 'données'}." in caplog.text
    assert f"delete {record / 'progress'}," in caplog.text
    (record / "progress").unlink()
    assert await count_with("données") == 3


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> None:
    """Map every valid name to loopback, as a line in /etc/hosts can."""

    def resolve(host: str, port: int, *_: object, **__: object) -> list[object]:
        host.encode("idna")  # The real function begins with this.
        return [(socket.AF_INET, socket.SOCK_STREAM, socket.IPPROTO_TCP, "", ("127.0.0.1", port))]

    monkeypatch.setattr(socket, "getaddrinfo", resolve)


@pytest.mark.usefixtures("resolver")
@pytest.mark.parametrize(("host", "warns"), [("alice.invalid", True), ("localhost", False)])
async def test_a_node_says_if_its_name_stands_for_loopback(
    tmp_path: Path, host: str, warns: bool, caplog: pytest.LogCaptureFixture
) -> None:
    await (node := node_of(found(tmp_path, host=host), tmp_path)).start()
    _log_start(node, logging.getLogger("quorumcache.node"))
    await node.stop()
    assert ("loopback address 127.0.0.1" in caplog.text) is warns


@pytest.mark.usefixtures("resolver")
@pytest.mark.filterwarnings("ignore:.*(tls = false|cannot reach)")
async def test_a_malformed_name_causes_no_traceback(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    founded = found(tmp_path, host="dave..invalid")
    with pytest.raises(Unavailable, match="not a valid name"):
        await _start(lambda _: node_of(founded, tmp_path), None)
    with pytest.raises(Unavailable):
        await Client.connect(founded.signed, timeout=1)
    assert "Traceback" not in caplog.text


@pytest.mark.real_time
async def test_a_node_that_lost_its_address_starts_at_the_signed_one(tmp_path: Path) -> None:
    founded = found(tmp_path, f=1)
    old_port = int(founded.configuration.nodes[3].address.rpartition(":")[2])
    new_port = next(port for port in free_ports(5) if str(port) not in str(founded.configuration.nodes))
    async with AsyncExitStack() as stack:
        for index in range(3):
            await (node := node_of(founded, tmp_path, index)).start()
            stack.push_async_callback(node.stop)
        stack.enter_context(socket.socket()).bind(("127.0.0.1", old_port))
        for words in (
            ("set-node", "n3", "--address", f"127.0.0.1:{new_port}"),
            ("sign", "--yes", "--key", tmp_path / "keys/admin.key"),
            ("apply", "--no-wait"),
        ):
            assert (await asyncio.to_thread(run, "admin", *words, "--cluster", tmp_path))[0] == 0
        moved = await _start(lambda at: node_of(founded, tmp_path, 3, port=at and at[1]), None)
        stack.push_async_callback(moved.stop)
        assert moved.server.port == new_port
