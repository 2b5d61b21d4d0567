"""An outbox with real files, threads and nodes."""

import asyncio
import json
import os
import pickle
import shutil
import sqlite3
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from typer.testing import CliRunner

from quorumcache import Client, DeadlineExceeded, Misuse, QueueFull, SyncClient, Unavailable
from quorumcache.cli.app import app
from quorumcache.client.collections.counter import AMOUNT_MAX
from quorumcache.client.metrics import client_metrics
from quorumcache.client.outbox import attendance, counters, courier, delivery, file, incarnations, tables
from quorumcache.client.outbox.changes import OUTBOX_FILE
from quorumcache.client.outbox.file import OutboxFile
from quorumcache.core.client.outcome import Written
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.core.model import PUT
from quorumcache.core.types.base import field_slot
from quorumcache.core.types.counter import Counter
from quorumcache.driver.namespace.operations import Operations
from quorumcache.errors import ConfigurationError
from quorumcache.testing import LocalCluster
from quorumcache.wire.keys import SigningKey
from sim.machines.outbox_files import clone_outbox
from tests.support import changing_cluster
from tests.support.agents import LocalAgent
from tests.support.flushing import drained
from tests.support.monitoring import until

STORED = Path(__file__).parents[2] / "stored"


def union(values: list[list[int]]) -> list[int]:
    return sorted(set().union(*values))


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(delivery, "KEY_PAUSE_S_MIN", 0.001)


@contextmanager
def held(directory: Path) -> Iterator[None]:
    """Let nobody deliver."""
    directory.mkdir(exist_ok=True)
    with OutboxFile(str(directory)).turn() as is_own, pytest.MonkeyPatch.context() as patch:
        assert is_own
        patch.setattr(courier, "CLOSE_S_MAX", 0)
        yield


async def leave_add(cluster: LocalCluster, directory: Path, amount: int) -> None:
    with held(directory):
        async with await cluster.client() as client:
            await client.outbox(directory).counter("n").add(amount)


async def deliver(cluster: LocalCluster, directory: Path) -> tuple[int, list[tuple[str, int]]]:
    """Return the counter and the dead letters after a flush by a fresh client."""
    async with await cluster.client() as client:
        await drained(client.outbox(directory), 30)
        letters = await client.outbox(directory).dead_letters()
        return await client.counter("n").value(), [(letter.cause, letter.amount) for letter in letters]


def after_next(monkeypatch: Any, step: str, act: Any) -> None:
    run = getattr(counters.CounterDelivery, step)

    async def run_and_act(*args: Any) -> Any:
        monkeypatch.setattr(counters.CounterDelivery, step, run)
        shares = await run(*args)
        await act()
        return shares

    monkeypatch.setattr(counters.CounterDelivery, step, run_and_act)


def execute(directory: Path, script: str) -> None:
    with closing(sqlite3.connect(directory / OUTBOX_FILE)) as database:
        database.executescript(script)


def load_sample(directory: Path, name: object, cluster: LocalCluster) -> None:
    execute(directory, (STORED / f"outbox-{name}.sql").read_text())
    execute(directory, f"UPDATE about SET inode = {(directory / OUTBOX_FILE).stat().st_ino}")
    execute(directory, f"UPDATE about SET cluster = '{cluster.configuration.cluster_id}' WHERE cluster = 'local'")


# --- delivery ---


async def test_waiting_adds_take_one_row_and_show_in_the_metrics(client: Client, tmp_path: Path) -> None:
    with held(tmp_path):
        outbox = client.outbox(tmp_path)
        empty = await outbox.status()
        await asyncio.gather(*(outbox.counter("n", ttl=500).add(amount) for amount in [3, -1] * 200))
        assert (await outbox.status()).used_bytes == empty.used_bytes
        assert f'outbox_waiting{{directory="{tmp_path}"}} 400.0' in client_metrics(client).page().decode()
        with pytest.raises(DeadlineExceeded, match="stay in the outbox"):
            await outbox.flush(0.01)
    assert (await outbox.flush())[:4] == (0, 400, 0, 0)
    assert await client.counter("n").value() == 400
    assert 0 < await client.counter("n").ttl() <= 500


@pytest.mark.parametrize("rows_max", [1, 512])
async def test_the_last_change_of_a_host_wins(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: Any, rows_max: int
) -> None:
    monkeypatch.setattr(tables, "ROUND_ROWS_MAX", rows_max)
    client = await cluster.client()
    with held(tmp_path):
        one, other = client.outbox(tmp_path), (await cluster.client(namespace="maps")).outbox(tmp_path)
        await one.map_("m").set_many({"a": b"1", "b": b"1"})
        await other.map_("m").remove("a", "b")
        await one.map_("m").set("b", b"", ttl=500)
        await asyncio.gather(one.counter("n").add(), other.counter("n").add())
    await one.flush()
    assert (await client.map_("m").items(), await client.counter("n").value()) == ({"b": b""}, 2)


async def test_cancelled_calls_count_at_most_once_and_leave_nothing_behind(client: Client, tmp_path: Path) -> None:
    outbox = client.outbox(tmp_path)
    tasks = [asyncio.create_task(outbox.counter("n").add(amount)) for amount in [1, 1000] * 500]
    flushes = [asyncio.create_task(outbox.flush()) for _ in range(50)]
    await asyncio.sleep(0)
    for task in tasks[::2] + flushes:
        task.cancel()
    await asyncio.wait(tasks + flushes)
    status = await outbox.flush()
    assert divmod(await client.counter("n").value(), 1000) == (500, status.delivered - 500)
    assert not outbox._courier().intake._queued
    assert not outbox._courier()._flushes


async def test_a_flush_ends_although_changes_keep_coming(client: Client, tmp_path: Path) -> None:
    outbox = client.outbox(tmp_path, durability="process")
    await outbox.counter("n").add(10**9)
    flush = asyncio.create_task(outbox.flush(30))
    while not flush.done():
        await asyncio.gather(outbox.counter("n").add(), outbox.set_("s").add("a"))
    await flush
    assert await client.counter("n").value() >= 10**9


@pytest.mark.parametrize(("is_reboot", "incarnations_count"), [(False, 1), (True, 3)])
async def test_many_restarts_leave_no_further_fields(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: Any, is_reboot: bool, incarnations_count: int
) -> None:
    monkeypatch.setattr(tables, "INCARNATIONS_MAX", 3)
    monkeypatch.setattr(file, "mount_of", lambda path: os.urandom(8 * is_reboot).hex())
    for number in range(1, 7):
        await leave_add(cluster, tmp_path, 1)
        assert await deliver(cluster, tmp_path) == (number, [])
    assert len(await (await cluster.client()).counter("n")._fields()) == incarnations_count


async def test_full_and_forgotten_fields_lose_nothing(client: Client, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(counters, "TOTAL_MAX", 2 * AMOUNT_MAX)
    monkeypatch.setattr(tables, "RUNS_MAX", 1)
    outbox = client.outbox(tmp_path)
    for key in "ababab":
        await outbox.counter(key).add(AMOUNT_MAX)
        await outbox.flush()
    assert await client.counter_values(["a", "b"]) == dict.fromkeys("ab", 3 * AMOUNT_MAX)


async def test_forgotten_runs_leave_no_further_fields(client: Client, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(tables, "RUNS_MAX", 1)
    outbox = client.outbox(tmp_path)
    for key in "ab" * 4:
        await outbox.counter(key).add()
        await outbox.flush()
    assert (await client.counter("a").value(), len(await client.counter("a")._fields())) == (4, 2)


async def test_a_restore_during_a_send_makes_a_dead_letter(client: Client, tmp_path: Path, monkeypatch: Any) -> None:
    outbox, counter = client.outbox(tmp_path), client.counter("n")

    async def restore() -> None:
        await counter.delete()
        (((field, _value, totals),),) = Counter().writes_for(100, [], client._operations.writer.ljust)
        await counter._change([(field_slot(counter._base, field), PUT, b"", totals)], [""])

    await outbox.counter("n").add(100)
    await drained(outbox)
    after_next(monkeypatch, "_begin", restore)
    await outbox.counter("n").add(10)
    await drained(outbox)
    assert [(letter.cause, letter.amount) for letter in await outbox.dead_letters()] == [("undecided", 10)]


async def test_a_deletion_just_before_a_send_brings_no_old_add_back(
    client: Client, tmp_path: Path, monkeypatch: Any, caplog: Any
) -> None:
    outbox = client.outbox(tmp_path)
    await outbox.counter("n").add(100)
    await outbox.flush()
    with monkeypatch.context() as patch:
        after_next(patch, "_begin", client.counter("n").delete)
        await outbox.counter("n").add(10)
        assert (await outbox.flush()).overtaken == 1
        assert "'n' has ended during the delivery of +10" in caplog.text
    await outbox.counter("n").add(1)
    await outbox.flush()
    assert await client.counter("n").value() == 1


async def test_a_further_add_takes_one_read_and_one_write(client: Client, tmp_path: Path, monkeypatch: Any) -> None:
    outbox, run, sent = client.outbox(tmp_path), Operations.run_many, []
    monkeypatch.setattr(Operations, "run_many", lambda *call, **more: sent.extend(call[1]) or run(*call, **more))
    for _ in range(2):
        sent.clear()
        await outbox.counter("n").add()
        await outbox.flush()
    assert [type(request).__name__ for request in sent] == ["ReadEntry", "WriteSlot"]


async def test_confirmations_stay_and_take_no_room_of_changes(client: Client, tmp_path: Path) -> None:
    outbox = client.outbox(tmp_path)
    empty = await outbox.status()
    await asyncio.gather(*(outbox.counter(f"{number:0200}").add() for number in range(40)))
    assert (await outbox.flush()).used_bytes < empty.used_bytes + 40 * 250
    await outbox.set_("s").add("a")
    assert not (await outbox.flush()).dead_letters
    assert outbox._courier().file.run(lambda tables: tables._one("SELECT count(*) FROM receipts")) == 40


async def test_close_delivers_and_logs_the_rest(
    cluster: LocalCluster, client: Client, tmp_path: Path, caplog: Any
) -> None:
    await leave_add(cluster, tmp_path, 1)
    assert "1 changes stay" in caplog.text
    caplog.clear()
    script = Client(cluster.signed, key=cluster.writers["default"])
    await script.outbox(tmp_path).counter("n").add(10)
    await script.close()
    assert (await client.counter("n").value(), "stay" in caplog.text) == (11, False)


async def test_an_idle_client_learns_of_a_namespace_before_it_refuses(tmp_path: Path) -> None:
    async with changing_cluster.live(tmp_path, is_new=True) as cluster:
        key, directory = cluster.founded.writers["alice"], tmp_path / "outbox"
        async with Client(cluster.signed, key=key) as idle:
            await cluster.change(amend.add_namespace(cluster.configuration, NamespaceInfo("usage", "counter")))
            with held(directory):
                async with Client(cluster.signed, key=key, namespace="usage") as fresh:
                    await fresh.outbox(directory).counter("n").add()
            assert (await idle.outbox(directory).flush(30))[:4] == (0, 1, 0, 0)


async def test_a_worker_learns_of_its_next_agents_key(cluster: LocalCluster, tmp_path: Path) -> None:
    agent = await LocalAgent(cluster).start()
    outbox = (worker := await agent.worker()).outbox(tmp_path)
    await agent.kill()
    await asyncio.sleep(0.1)
    worker._engine.knowledge.writer = bytes(32)  # As if the last agent's key were retired.
    await agent.start()
    await outbox.counter("n").add()
    assert (await outbox.flush(30)).delivered == 1


async def test_a_full_key_of_siblings_waits_for_its_rule(cluster: LocalCluster, tmp_path: Path) -> None:
    with held(tmp_path):
        async with await cluster.client(serializer="json") as first:
            for number in range(64):
                await first.siblings("k").write([number])
            await first.outbox(tmp_path).siblings("k", merge=union).write([64])
            with pytest.raises(TypeError):
                await first.outbox(tmp_path).siblings("k", merge=union).write(65)
    client = await cluster.client(serializer="json")
    outbox = client.outbox(tmp_path)
    while "waits for its rule" not in (status := await outbox.status()).problem:
        assert status.waiting == 1
    outbox.siblings("k", merge=union)
    await outbox.flush(30)
    assert await client.siblings("k", merge=union).value() == list(range(65))


# --- dead letters ---


async def test_a_refused_counter_is_one_dead_letter_and_holds_up_no_other_key(tmp_path: Path) -> None:
    spaces = [NamespaceInfo("open", type="counter"), NamespaceInfo("closed", type="counter", writers=("b",))]
    async with LocalCluster(tls=False, writers=("a", "b"), namespaces=spaces) as cluster:
        async with await cluster.client("a") as client:
            for _ in range(2):
                await client.namespace("closed").outbox(tmp_path).counter("n").add(5)
                await client.outbox(tmp_path).counter("n").add()
                await drained(client.outbox(tmp_path), 30)
        assert await deliver(cluster, tmp_path) == (2, [("refused", 10)])
        client = await cluster.client("b", namespace="closed")
        assert await client.outbox(tmp_path).retry_dead() == 1
        assert not (await drained(client.outbox(tmp_path), 30)).dead_letters
        assert await client.counter("n").value() == 10


async def test_the_command_lists_repeats_and_drops_old_changes(client: Client, tmp_path: Path) -> None:
    def command(*words: str) -> Any:
        return CliRunner().invoke(app, ["outbox", str(tmp_path), *words])

    assert command().exit_code == 2
    outbox = client.outbox(tmp_path, max_age=1e-9)
    await outbox.set_("s").add("a", "b", "c")
    assert (await drained(outbox)).dead_letters == 3
    assert "2  too old  set 's', add 'b'" in command().stdout
    assert command("--drop", "some").exit_code == 2
    assert "Repeated: 1\nDropped: 1\n" in command("--retry", "1", "--drop", "2,9").stdout
    assert [letter["name"] for letter in json.loads(command("--json").stdout)["letters"]] == ["c"]
    await drained(outbox)
    assert await client.set_("s").members() == {"a"}
    assert await outbox.drop_dead() == 1


async def test_a_repeated_letter_undoes_no_later_change(client: Client, tmp_path: Path) -> None:
    outbox = client.outbox(tmp_path)
    await client.outbox(tmp_path, max_age=1e-9).map_("m").set_many(dict.fromkeys("abc", b"old"))
    await drained(outbox)
    await outbox.map_("m").remove("a")
    await outbox.map_("m").set("b", b"new")
    await drained(outbox)
    assert await outbox.retry_dead() == 1
    await drained(outbox)
    assert await client.map_("m").items() == {"b": b"new", "c": b"old"}
    first, second = await outbox.dead_letters()
    assert (first.name, second.name) == ("a", "b")
    assert CliRunner().invoke(app, ["outbox", str(tmp_path), "--retry", str(first.number)]).exit_code == 2


# --- the file ---


async def test_an_error_amid_a_call_stores_none_of_it(client: Client, tmp_path: Path, monkeypatch: Any) -> None:
    with held(tmp_path):
        outbox = client.outbox(tmp_path)
        await outbox.set_("s").add("b")
        with monkeypatch.context() as patch:
            patch.setattr(tables.Tables, "_update", lambda *_: 1 / 0)
            with pytest.raises(ZeroDivisionError):
                await outbox.set_("s").add("a", "b")
        assert (await outbox.status()).waiting == 1


@pytest.mark.skipif(sys.platform != "linux", reason="it needs locks of open file descriptions")
def test_a_program_that_copies_its_directory_keeps_its_log(tmp_path: Path) -> None:
    own = OutboxFile(str(tmp_path / "own"))
    program = "import sqlite3, sys; d = sqlite3.connect(sys.argv[1])"
    program += "; print(*d.execute('SELECT turn FROM about')); d.close()"
    for turn in (1, 2):
        own.run(lambda tables: tables.increase("turn"))
        shutil.copytree(own.directory, tmp_path / str(turn))
        assert subprocess.check_output([sys.executable, "-c", program, own._path], text=True) == f"({turn},)\n"
    own.close()


async def test_a_full_outbox_or_disk_refuses_the_whole_call(client: Client, tmp_path: Path) -> None:
    with held(tmp_path):
        outbox = client.outbox(tmp_path, bytes_max=1 << 20)
        await outbox.map_("m").set("a", bytes(600_000))
        with pytest.raises(QueueFull, match="bytes_max"):
            await outbox.map_("m").set_many({"b": b"", "c": bytes(600_000)})
        outbox._courier().file.run(lambda tables: tables._one("PRAGMA max_page_count=1"))
        with pytest.raises(QueueFull, match="disk"):
            await outbox.map_("m").set_many({"b": b"", "c": bytes(100_000)})
    await outbox.flush()
    await outbox.map_("m").set("d", bytes(500_000))
    await outbox.flush()
    assert await client.map_("m").names() == ["a", "d"]


async def test_a_copy_needs_a_persons_word_and_takes_other_fields(cluster: LocalCluster, tmp_path: Path) -> None:
    await leave_add(cluster, tmp_path / "a", 5)
    shutil.copytree(tmp_path / "a", tmp_path / "b")
    await leave_add(cluster, tmp_path / "b", 3)
    assert await deliver(cluster, tmp_path / "b") == (3, [("undecided", 5)])
    assert await deliver(cluster, tmp_path / "a") == (8, [])
    outbox = (await cluster.client()).outbox(tmp_path / "b")
    assert await outbox.retry_dead() == 0
    assert await outbox.retry_dead(letters=await outbox.dead_letters()) == 1
    assert await deliver(cluster, tmp_path / "b") == (13, [])


@pytest.mark.parametrize(("names", "letters"), [([OUTBOX_FILE], [("undecided", 5)]), ([OUTBOX_FILE, "progress"], [])])
async def test_an_older_file_in_the_same_inode_does_not_count_again(
    cluster: LocalCluster, tmp_path: Path, names: list[str], letters: Any
) -> None:
    await leave_add(cluster, tmp_path, 5)
    older = {name: (tmp_path / name).read_bytes() for name in names}
    assert await deliver(cluster, tmp_path) == (5, [])
    for name, data in older.items():
        (tmp_path / name).write_bytes(data)
    assert await deliver(cluster, tmp_path) == (5, letters)


@pytest.mark.parametrize("accepted_day", [0, 14.99, 15, 900])
def test_clones_agree_on_a_lease_for_15_days_and_it_always_lasts_15_more(accepted_day: float) -> None:
    day_us = 86_400_000_000
    times = {wait: int((accepted_day + wait) * day_us) for wait in range(-50, 100)}
    ends = {wait: incarnations.lease_end_for(accepted_day * 86_400, now_us) for wait, now_us in times.items()}
    assert len({ends[wait] for wait in range(16)}) == 1
    assert all(15 * day_us <= ends[wait] - now_us <= 60 * day_us for wait, now_us in times.items())


async def test_a_send_that_lower_totals_overtake_is_repeated(client: Client, tmp_path: Path, monkeypatch: Any) -> None:
    settle, encode = counters.CounterDelivery._settle, counters.encode_totals

    def overtaken(self: Any, share: Any, outcome: Any, is_first: bool) -> None:
        monkeypatch.setattr(counters, "encode_totals", encode)
        settle(self, share, Written(b"", overtaken=True) if is_first else outcome, is_first=is_first)

    monkeypatch.setattr(counters, "encode_totals", lambda *_: encode(0, 0))  # The rival's totals.
    monkeypatch.setattr(counters.CounterDelivery, "_settle", overtaken)
    await client.outbox(tmp_path).counter("n").add(5)
    await client.outbox(tmp_path).flush(30)
    assert await client.counter("n").value() == 5


@pytest.fixture
def sign_of_clone(monkeypatch: Any) -> None:
    monkeypatch.setattr(file, "mount_of", str)


@pytest.mark.usefixtures("sign_of_clone")
async def test_clones_of_an_image_count_each_add_once(cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    await leave_add(cluster, tmp_path / "image", 100)
    disks = [tmp_path / name for name in "abc"]
    for disk in disks:
        clone_outbox(tmp_path / "image", disk)
        await leave_add(cluster, disk, 1)
    clients = [await cluster.client() for _ in disks]
    ended = await asyncio.gather(*(drained(each.outbox(disk), 30) for each, disk in zip(clients, disks, strict=True)))
    assert (await client.counter("n").value(), [status.dead_letters for status in ended]) == (103, [0, 0, 0])


@pytest.mark.usefixtures("sign_of_clone")
@pytest.mark.parametrize("is_clone_first", [True, False])
async def test_the_original_goes_on_beside_its_clone(
    cluster: LocalCluster, client: Client, tmp_path: Path, is_clone_first: bool
) -> None:
    outbox = client.outbox(tmp_path / "a")
    await outbox.counter("n").add(1000)
    await drained(outbox)
    with held(tmp_path / "a"):
        await outbox.counter("n").add(100)
        clone_outbox(tmp_path / "a", tmp_path / "b")
        await outbox.counter("n").add(10)
        await leave_add(cluster, tmp_path / "b", 1)
        if is_clone_first:
            assert await deliver(cluster, tmp_path / "b") == (1101, [])
    await drained(outbox, 30)
    assert [letter.amount for letter in await outbox.dead_letters()] == [110] * is_clone_first
    await outbox.counter("n").add(10_000)
    await drained(outbox, 30)
    expected = (11_101, []) if is_clone_first else (11_111, [("undecided", 100)])
    assert await deliver(cluster, tmp_path / "b") == expected


@pytest.mark.usefixtures("sign_of_clone")
async def test_clones_agree_on_a_field_after_a_rotation(tmp_path: Path) -> None:
    new, spaces = SigningKey.generate(), (NamespaceInfo("counters", "counter"),)
    async with changing_cluster.live(tmp_path, namespaces=spaces, is_new=True) as cluster:
        async with Client(cluster.signed, key=cluster.founded.writers["alice"]) as client:
            await client.outbox(tmp_path / "a").counter("n").add(100)
            await client.outbox(tmp_path / "a").flush(30)
        await cluster.change(amend.rotate_key(cluster.configuration, "alice", new.public))
        async with Client(cluster.signed, key=new) as client:
            with held(tmp_path / "a"):
                await client.outbox(tmp_path / "a").counter("n").add()
                clone_outbox(tmp_path / "a", tmp_path / "b")
            for name in "ab":
                await client.outbox(tmp_path / name).flush(30)
            assert await client.counter("n").value() == 101


@pytest.mark.usefixtures("sign_of_clone")
@pytest.mark.parametrize("has_run", [True, False])
async def test_an_image_that_starts_a_month_later_does_not_count_again(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: Any, has_run: bool
) -> None:
    await leave_add(cluster, tmp_path / "a", 100 * has_run)
    await deliver(cluster, tmp_path / "a")
    await leave_add(cluster, tmp_path / "a", 5)
    clone_outbox(tmp_path / "a", tmp_path / "b")
    await deliver(cluster, tmp_path / "a")
    monkeypatch.setattr(counters, "lease_end_for", lambda *times: incarnations.lease_end_for(*times) + 1)
    assert await deliver(cluster, tmp_path / "b") == (100 * has_run + 5, [("undecided", 5)])


@pytest.mark.parametrize(
    ("durability", "is_flushed", "expected"),
    [
        ("power", False, (5, [])),
        ("power", True, (5, [])),
        ("process", False, (0, [("damaged", 0)])),
        ("process", True, (5, [])),
    ],
)
async def test_a_power_cut_takes_all_after_the_last_sync(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: Any, durability: Any, is_flushed: bool, expected: Any
) -> None:
    live, disk, transact = tmp_path / "live", tmp_path / "disk", OutboxFile._transact

    def keep_synced(self: Any, *args: Any, **options: Any) -> Any:
        result = transact(self, *args, **options)
        if self._database.execute("PRAGMA synchronous").fetchone() == (2,):
            clone_outbox(live, disk)
        return result

    with monkeypatch.context() as patch:
        patch.setattr(OutboxFile, "_transact", keep_synced)
        async with await cluster.client() as client:
            with held(live):
                await client.outbox(live, durability=durability).counter("n").add(5)
                if not is_flushed:
                    await client.close()
            if is_flushed:
                await client.outbox(live).flush(30)
    shutil.copy(live / "progress", disk)
    assert await deliver(cluster, disk) == expected


@pytest.mark.parametrize("damage", [lambda data: data.replace(b"counters", b"countess"), lambda data: b""])
async def test_a_changed_bit_or_an_emptied_file_is_a_dead_letter(
    cluster: LocalCluster, tmp_path: Path, damage: Any
) -> None:
    await leave_add(cluster, tmp_path, 5)
    (tmp_path / OUTBOX_FILE).write_bytes(damage((tmp_path / OUTBOX_FILE).read_bytes()))
    assert await deliver(cluster, tmp_path) == (0, [("damaged", 0)])


async def test_a_foreign_later_or_broken_file_is_refused(cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    await leave_add(cluster, tmp_path, 1)
    for script, text in [("UPDATE about SET cluster = 'x'", "belongs to"), ("PRAGMA user_version=99", "later version")]:
        execute(tmp_path, script)
        with pytest.raises(Misuse, match=text):
            client.outbox(tmp_path)
    os.truncate(tmp_path / OUTBOX_FILE, 3000)
    with pytest.raises(Misuse, match="damaged"):
        client.outbox(tmp_path)


async def test_a_locked_file_refuses_the_call_in_time(client: Client, tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(file, "FILE_WAIT_S_MAX", 0.01)
    outbox = client.outbox(tmp_path)
    with (tmp_path / "progress").open() as progress:
        file.disk.lock(progress.fileno())
        with pytest.raises(Unavailable, match="locked"):
            await outbox.counter("n").add()
    assert (await outbox.flush())[:2] == (0, 0)


async def test_calls_that_queue_for_a_locked_file_share_one_wait(
    client: Client, tmp_path: Path, monkeypatch: Any
) -> None:
    outbox, clock = client.outbox(tmp_path), SimpleNamespace(now_s=0)
    clock.monotonic, clock.sleep = lambda: clock.now_s, lambda _: setattr(clock, "now_s", clock.now_s + 1)
    monkeypatch.setattr(file, "time", clock)
    with (tmp_path / "progress").open() as progress:
        file.disk.lock(progress.fileno())
        with outbox._courier().file.thread.busy:
            calls = asyncio.gather(*(outbox.status() for _ in range(20)), return_exceptions=True)
            await asyncio.sleep(0)
        assert all(isinstance(error, Unavailable) for error in await calls)
    assert clock.now_s <= 5 * file.FILE_WAIT_S_MAX  # The courier waits too.


async def test_a_stopped_delivery_ends_a_flush_and_loses_nothing(
    client: Client, tmp_path: Path, monkeypatch: Any
) -> None:
    monkeypatch.setattr(delivery, "TURN_S_MAX", 0)
    with held(tmp_path):
        outbox = client.outbox(tmp_path)
        await outbox.counter("n").add()
        with pytest.raises(Unavailable, match="continue or kill"):
            await outbox.flush()
        assert "held up" in (await outbox.status()).problem
        monkeypatch.setattr(delivery, "TURN_S_MAX", 100)
    assert (await outbox.flush())[:2] == (0, 1)


@pytest.mark.parametrize("number", range(1, tables.OUTBOX_FORMAT + 1))
async def test_a_file_of_each_format_is_delivered(cluster: LocalCluster, tmp_path: Path, number: int) -> None:
    """Never make the sample again. A further format gets a further one."""
    load_sample(tmp_path, number, cluster)
    client = await cluster.client(serializer="json")
    outbox = client.outbox(tmp_path)
    assert await outbox.retry_dead() == 1
    await outbox.counter("n").add(100)
    assert (await drained(outbox, 30)).overtaken == 1  # Its send is for a generation that this cluster lacks.
    assert await client.counter("n").value() == 107
    assert await client.set_("s").members() == {"ada", "old"}
    assert await client.map_("m").items() == {"a": 1}
    assert await client.siblings("k").values() == [[1, 2]]


@pytest.mark.parametrize("kind", ["counter", "set", "map", "siblings"])
def test_no_type_of_an_outbox_can_be_encrypted(kind: str) -> None:
    """If that changes, the outbox has to encrypt the values and keys in its file."""
    with pytest.raises(ConfigurationError, match="only plain keys"):
        LocalCluster(namespaces=[NamespaceInfo("secret", type=kind, encryption="client")])


async def test_misuse_is_refused_at_once(cluster: LocalCluster, client: Client, tmp_path: Path) -> None:
    outbox, reader = client.outbox(tmp_path), await cluster.client(None)
    for call in (
        lambda: client.outbox(""),
        lambda: client.outbox(tmp_path / OUTBOX_FILE),
        lambda: client.outbox(tmp_path, durability="disk"),
        lambda: client.outbox(tmp_path, bytes_max=5),
        lambda: reader.outbox(tmp_path),
        lambda: outbox.counter(""),
        lambda: outbox.counter("n").add(0.5),
        lambda: outbox.set_("s").add("a", ttl=-1),
        lambda: outbox.map_("m").set("a", bytes(2 << 20)),
        lambda: outbox.siblings("k", merge=asyncio.sleep),
    ):
        with pytest.raises(Misuse):
            call()
    await client.close()
    with pytest.raises(Misuse, match="closed"):
        await outbox.counter("n").add()


# --- processes and event loops ---


def test_an_outbox_works_in_one_event_loop_after_the_other(tmp_path: Path) -> None:
    # Not `distant_cluster`: its thread would keep all later tests of this module on real time.
    with LocalCluster(tls=False) as cluster:
        client = Client(cluster.signed, key=cluster.writers["default"])
        outbox = client.outbox(tmp_path)
        for _ in range(3):
            asyncio.run(outbox.counter("loops").add())
        asyncio.run(outbox.flush(30))
        assert asyncio.run(client.counter("loops").value()) == 3
        asyncio.run(client.close())


async def test_workers_go_on_counting_while_their_agent_is_dead(tmp_path: Path) -> None:
    async with LocalCluster(tls=False) as cluster:
        agent = await LocalAgent(cluster).start()
        first = await agent.worker()
        await first.outbox(tmp_path).counter("n").add()
        await agent.kill()
        with closing(SyncClient(agent=agent.path)) as second:
            second.outbox(tmp_path).counter("n").add(10)
        await first.outbox(tmp_path).counter("n").add(100)
        await agent.start()
        await first.outbox(tmp_path).flush(30)
        assert await first.counter("n").value() == 111


async def test_each_kind_of_client_starts_without_a_cluster(tmp_path: Path) -> None:
    def blocking(options: dict[str, Any]) -> None:
        with closing(SyncClient(**options)) as cache:
            cache.outbox(tmp_path).counter("n").add()

    async with LocalCluster(tls=False, storage="sqlite") as cluster:
        for node in range(4):
            await cluster.kill(node)
        agent = await LocalAgent(cluster).start()
        for options in ({"cluster": cluster.signed, "key": cluster.writers["default"]}, {"agent": agent.path}):
            await asyncio.to_thread(blocking, options)
            cache = Client(**options)
            await cache.outbox(tmp_path).counter("n").add()
            await cache.close()
        for node in range(4):
            await cluster.restart(node)
        assert await deliver(cluster, tmp_path) == (4, [])


def test_a_client_without_an_outbox_needs_no_sqlite() -> None:
    program = "import sys, quorumcache.client; print('sqlite3' in sys.modules)"
    assert subprocess.check_output([sys.executable, "-c", program]).strip() == b"False"


WORKERS = """
import os, pickle, signal, sys
from concurrent.futures import ThreadPoolExecutor
from quorumcache import SyncClient
from quorumcache.wire.keys import SigningKey

signed, seed = pickle.load(sys.stdin.buffer)
counter = SyncClient(signed, key=SigningKey(seed)).outbox(sys.argv[1], durability="process").counter("n")
for _ in range(4):
    counter.add(1000)
    if not os.fork():
        list(ThreadPoolExecutor(4).map(counter.add, [1] * 200))
        break
os.kill(os.getpid(), signal.SIGKILL)
"""


@pytest.mark.parametrize("down", [[], [0, 1]])
async def test_the_adds_of_forked_and_killed_workers_count_once(tmp_path: Path, down: list[int]) -> None:
    async with LocalCluster(tls=False, storage="sqlite") as cluster:
        for node in down:
            await cluster.kill(node)
        given = pickle.dumps((cluster.signed, cluster.writers["default"].seed))
        command = [sys.executable, "-c", WORKERS, tmp_path]
        ended = await asyncio.to_thread(subprocess.run, command, input=given, capture_output=True)
        assert b"Traceback" not in ended.stderr
        for node in down:
            await cluster.restart(node)
        assert await deliver(cluster, tmp_path) == (4800, [])


IDLE_WORKER = """
import os, pickle, sys, time
if sys.argv[2] == "gevent":
    import gevent.monkey
from quorumcache import SyncClient
from quorumcache.client.outbox.file import OutboxFile
from quorumcache.wire.keys import SigningKey

signed, seed = pickle.load(sys.stdin.buffer)
cache, file, end_s = SyncClient(signed, key=SigningKey(seed)), OutboxFile(sys.argv[1]), time.time() + 60
with file.turn():
    cache.outbox(sys.argv[1]).counter("n").add()
    if os.fork():
        os._exit(0)
if sys.argv[2] == "gevent":
    gevent.monkey.patch_all()
while OutboxFile(sys.argv[1]).run(lambda tables: tables.has_waiting()) and time.time() < end_s:
    time.sleep(0.1)
"""


@pytest.mark.parametrize("kind", ["threads", "gevent"])
async def test_a_forked_worker_delivers_without_a_call(
    cluster: LocalCluster, client: Client, tmp_path: Path, kind: str
) -> None:
    given = pickle.dumps((cluster.signed, cluster.writers["default"].seed))
    command = [sys.executable, "-c", IDLE_WORKER, tmp_path, kind]
    ended = await asyncio.to_thread(subprocess.run, command, input=given, capture_output=True)
    assert await client.counter("n").value() == 1, ended.stderr


READING_WORKER = """
import asyncio, os, pickle, sys, time
from quorumcache import Client
from quorumcache.wire.keys import SigningKey

async def read():
    while not await cache.counter("n").value():
        await asyncio.sleep(0.1)

signed, seed = pickle.load(sys.stdin.buffer)
cache = Client(signed, key=SigningKey(seed))
cache.outbox(sys.argv[1])
if not os.fork():
    file, end_s = cache.outbox(sys.argv[1])._courier().file, time.time() + 60
    while sys.argv[2] == "idles" and file.run(lambda tables: tables.has_waiting()):
        assert time.time() < end_s
        time.sleep(0.1)
    asyncio.run(asyncio.wait_for(read(), 30))
"""


@pytest.mark.parametrize("does", ["reads", "idles"])
async def test_a_forked_async_worker_that_changes_nothing_delivers(
    cluster: LocalCluster, client: Client, tmp_path: Path, does: str
) -> None:
    await leave_add(cluster, tmp_path, 1)
    given = pickle.dumps((cluster.signed, cluster.writers["default"].seed))
    command = [sys.executable, "-c", READING_WORKER, tmp_path, does]
    ended = await asyncio.to_thread(subprocess.run, command, input=given, capture_output=True)
    assert await client.counter("n").value() == 1, ended.stderr


async def test_short_runs_share_the_wait_after_a_killed_delivery(tmp_path: Path) -> None:
    async def run(member: str) -> None:
        async with await cluster.client() as client:
            await client.outbox(tmp_path).set_("s").add(member)
            await client.outbox(tmp_path).flush(12)

    async with LocalCluster(tls=False, max_skew=10, op_time=60, shards=2) as cluster:
        await run("a")
        execute(tmp_path, "UPDATE about SET doubt = 1")
        with pytest.raises(DeadlineExceeded):
            await run("b")
        await run("c")
        assert await (await cluster.client()).set_("s").members() == {"a", "b", "c"}


async def test_a_stored_file_with_early_changes_is_delivered(cluster: LocalCluster, tmp_path: Path) -> None:
    load_sample(tmp_path, "3-early", cluster)
    client = await cluster.client()
    await client.outbox(tmp_path).flush(30)
    assert await client.counter("n").value() == 5
    assert await client.set_("s").members() == {"ada"}


async def test_a_backlog_that_nobody_delivers_gives_one_warning(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async with LocalCluster(f=0, tls=False, namespaces=[NamespaceInfo("counters", type="counter")]) as cluster:
        await leave_add(cluster, tmp_path, 1)
        assert "no process has stayed" not in caplog.text
        await asyncio.sleep(attendance.WAIT_S_MAX + 0.1)
        assert "no process has stayed" in CliRunner().invoke(app, ["outbox", str(tmp_path)]).output
        with held(tmp_path):
            async with await cluster.client() as lasting:
                for _ in range(2):
                    await lasting.outbox(tmp_path).counter("n").add()
                assert caplog.text.count("no process has stayed") == 1
                await until((tmp_path / "attended").exists)
                async with await cluster.client() as job:
                    await job.outbox(tmp_path).counter("n").add()
        assert caplog.text.count("no process has stayed") == 1
        assert await deliver(cluster, tmp_path) == (4, [])
