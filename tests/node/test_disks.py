"""A node copes with old copies of its data, a full disk, a twin, and too few file descriptors, and reports them."""

import asyncio
import errno
import os
import shutil
import socket
from collections.abc import Callable
from pathlib import Path

import pytest

from quorumcache.client import Client
from quorumcache.core.node.store.removal.reaper import Reaper
from quorumcache.dashboard.figures import SampleHistory
from quorumcache.dashboard.page import render
from quorumcache.errors import Misuse, OutcomeUnknown, Unavailable
from quorumcache.files.founding import found_cluster, node_key_path
from quorumcache.files.sealrecord import SealRecord, record_beside
from quorumcache.files.signing import read_draft
from quorumcache.net.serving import open_files
from quorumcache.net.serving.http_server import free_ports
from quorumcache.node import RunningNode
from quorumcache.node.key_lock import key_locked
from quorumcache.ops.examination import Examination
from quorumcache.ops.health import judge
from quorumcache.ops.survey import survey
from quorumcache.storage import SqliteStorage
from quorumcache.telemetry.node_metrics import node_metrics
from quorumcache.telemetry.timings import Timings
from tests.support.command_line import run


class Machine:
    """The files of a cluster with one node."""

    def __init__(self, path: Path) -> None:
        self.path = path
        address = f"127.0.0.1:{free_ports(1)[0]}"
        self.founded = found_cluster(f=0, shards=4, addresses=[address], max_skew_us=200_000)
        self.founded.write(path)

    async def start(self, data: str | None = "data") -> RunningNode:
        key = self.founded.nodes[0]
        record = SealRecord(record_beside(node_key_path(self.path, "n0")), key.public)
        storage = None if data is None else SqliteStorage(self.path / data, durability="power")
        node = RunningNode(self.founded.configuration, key, record=record, storage=storage)
        await node.start()
        return node

    async def client(self) -> Client:
        return await Client.connect(self.founded.signed, key=self.founded.writers["default"])

    async def shown(self) -> str:
        """Return the dashboard's page and the node's metrics."""
        configuration = self.founded.configuration
        reports = await survey(configuration, timeout_s=20)
        found, history = (
            Examination(configuration, reports, judge(configuration, reports), [], None, None),
            SampleHistory(),
        )
        history.add(found, 0)
        page = render(found, history.samples, None)
        return page + node_metrics(reports[0].status, Timings()).page().decode()


async def _until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():  # noqa: ASYNC110 - a node has no event for this
            await asyncio.sleep(0.02)


async def test_an_old_copy_of_the_data_directory_is_set_aside_and_reported(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    await (await machine.start()).stop()
    shutil.copytree(tmp_path / "data", tmp_path / "copy")
    (tmp_path / "data").rename(tmp_path / "moved")
    node = await machine.start("moved")
    assert node.resumed
    assert "disk_distrusted 0" in await machine.shown()
    async with await machine.client() as client:
        await client.set("k", b"v")
    await node.stop()
    node = await machine.start("copy")
    shown = await machine.shown()
    await node.stop()
    assert not node.resumed
    assert "set its database aside" in shown
    assert "disk_distrusted 1" in shown


@pytest.mark.parametrize("meanwhile", ["other", None])
async def test_a_database_that_the_node_has_run_without_is_set_aside(tmp_path: Path, meanwhile: str | None) -> None:
    machine = Machine(tmp_path)
    for data in ("data", meanwhile, "data"):
        await (node := await machine.start(data)).stop()
    assert "has run without it" in node.status()["storage_set_aside"]


async def test_a_start_that_fails_leaves_the_database_trusted(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    await (node := await machine.start()).stop()
    with socket.create_server(("127.0.0.1", node.server.port)):
        for data in ("other", "other", None):
            with pytest.raises(OSError, match="in use"):
                await machine.start(data)
    await (node := await machine.start()).stop()
    assert node.resumed


async def test_a_twin_does_not_start_and_leaves_the_database_trusted(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    node = await machine.start()
    note = record_beside(node_key_path(tmp_path, "n0")) / "progress"
    database_id = note.read_bytes()[:8]
    for data in ("other", None):
        with pytest.raises(Misuse, match="running already"):
            await machine.start(data)
    assert note.read_bytes()[:8] == database_id
    await node.stop()


@pytest.mark.skipif(os.name != "posix", reason="key files are locked only on POSIX")
def test_a_twin_with_another_record_does_not_start(tmp_path: Path) -> None:
    Machine(tmp_path)
    with key_locked(node_key_path(tmp_path, "n0"), "rb"):
        code, output = run("node", "--cluster", tmp_path, "--name", "n0", "--seals", tmp_path / "new", "--first-start")
    assert code
    assert "running already" in output


async def test_a_disk_that_entries_filled_is_free_again_when_they_expire(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    size, peaks = 8 << 20, []

    def usage(path: Path) -> tuple[int, int, int]:
        peaks.append(sum(each.stat().st_size for each in path.iterdir()))
        return size, peaks[-1], size - peaks[-1]

    async def fill() -> None:
        for number in range(100):
            await client.set(f"k{number}", bytes(100_000), ttl=600)

    monkeypatch.setattr(shutil, "disk_usage", usage)
    monkeypatch.setattr(Reaper, "_has_caught_up", lambda *_: False)  # It has no room for the entries that it missed.
    machine = Machine(tmp_path)
    node = await machine.start()
    try:
        async with await machine.client() as client:
            with pytest.raises((Unavailable, OutcomeUnknown)):
                await fill()
        assert node.status()["entries"] > 50
        assert not node.status()["storage_takes_writes"]
        clock_us = node.clock_us() + 700_000_000
        monkeypatch.setattr(node, "clock_us", lambda: clock_us)
        await _until(lambda: node.status()["storage_takes_writes"] and not node.status()["entries"])
        assert max(peaks) < size
    finally:
        await node.stop()


async def test_a_node_near_its_limit_of_open_files_refuses_clients_and_still_reports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    machine = Machine(tmp_path)
    node = await machine.start()
    try:
        assert "open_files_short 0" in await machine.shown()
        # Each descriptor is a spare one, and none is reserved.
        monkeypatch.setattr(open_files, "_is_among_last", lambda descriptor, part: part == 1)
        connecting = asyncio.create_task(machine.client())
        await _until(lambda: "open files" in node.server.last_refusal)
        connecting.cancel()
        await asyncio.gather(connecting, return_exceptions=True)
        shown = await machine.shown()
    finally:
        await node.stop()
    assert "too many open files" in shown
    assert "open_files_short 1" in shown
    assert caplog.text.count("further clients are refused") == 1


def test_a_process_without_any_free_descriptor_logs_that(caplog: pytest.LogCaptureFixture) -> None:
    def fail(*_: object) -> int:
        raise OSError(errno.EMFILE, "Too many open files")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "open", fail)
        is_short = open_files.OpenFiles().are_short()
    assert is_short
    assert "ulimit" in caplog.text


async def test_the_only_node_completes_a_change_that_a_crash_interrupted_after_its_seal(tmp_path: Path) -> None:
    machine = Machine(tmp_path)
    node = await machine.start()
    async with await machine.client() as client:
        await client.set("k", b"v")
    await node.stop()
    assert run("admin", "add-namespace", "more", "-c", tmp_path)[0] == 0
    assert run("admin", "sign", "--yes", "-k", tmp_path / "keys/admin.key", "-c", tmp_path)[0] == 0
    node.membership.seal(read_draft(tmp_path / "next.toml"), node.clock_us())
    node = await machine.start()
    try:
        await _until(lambda: node.configuration.epoch == 2)
        async with await machine.client() as client:
            assert await client.get("k") == b"v"
    finally:
        await node.stop()
