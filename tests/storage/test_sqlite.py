"""SQLite storage returns everything that was written, or makes the node start empty (§3 and §7)."""

import asyncio
import os
import random
import sqlite3
import time
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from quorumcache.core.node.store.journal import Journal
from quorumcache.errors import DiskFailed, Misuse
from quorumcache.storage import Identity, NotStored, SqliteStorage
from quorumcache.storage import sqlite as module
from quorumcache.storage.directory import ASIDE_MAX
from tests.storage.stored_node import SOME, Kept, directory, killed, loaded
from tests.support.cluster import Cluster
from tests.support.exact import ask, delete, exact_configuration, plus
from tests.support.slot_steps import apply, picture, steps

FILES = ("entries.sqlite", "entries.sqlite-wal")
frames = st.lists(steps, min_size=1, max_size=6)


# --- round trips ---


@settings(deadline=None, max_examples=50)
@given(frames)
@example(SOME)
def test_written_state_survives_a_kill_and_a_stop(some: list[Any]) -> None:
    """§3, all requests: a node that restarts has every entry and promise that it had written."""
    with directory() as path:
        kept = Kept(path / "a")
        assert not kept.resumed
        for each in some:
            kept.frame(each)
        expected = picture(kept.slots)
        left = killed(path / "a", path / "b")
        kept.storage.close()
        assert loaded(left) == expected
        assert loaded(path / "a", boot="boot 2") == expected
        assert loaded(path / "a", boot="boot 3") == expected  # `loaded` ended with a clean stop.


@settings(deadline=None, max_examples=50)
@given(frames, frames)
def test_a_node_goes_on_with_what_it_loaded(before: list[Any], after: list[Any]) -> None:
    """A restarted node behaves like one that was never stopped."""
    with directory() as path:
        kept = Kept(path / "a")
        for each in before:
            kept.frame(each)
        again = Kept(killed(path / "a", path / "b"))
        assert again.resumed
        # Storage does not keep how often keys were used, so the two nodes would evict different entries. Avoid
        # evictions.
        kept.slots.memory.bytes_max = again.slots.memory.bytes_max = 1 << 24
        for each in after:
            kept.frame(each)
            again.frame(each)
        assert picture(again.slots) == picture(kept.slots)
        left = killed(path / "b", path / "c")
        for each in (kept, again):
            each.storage.close()
        assert loaded(left) == picture(again.slots)


@settings(deadline=None, max_examples=50)
@given(frames, steps)
def test_a_kill_loses_unwritten_changes(some: list[Any], more: list[Any]) -> None:
    """Changes since the last write are lost if the process is killed."""
    with directory() as path:
        kept = Kept(path / "a")
        for each in some:
            kept.frame(each)
        expected = picture(kept.slots)
        apply(kept.slots, more)
        left = killed(path / "a", path / "b")
        kept.storage.close()
        assert loaded(left) == expected


def test_a_batch_or_prepare_is_deleted_with_its_last_row() -> None:
    """A batch or prepare is deleted from the database together with the last row that refers to it."""
    with directory() as path:
        kept = Kept(path)
        for each in SOME:
            kept.frame(each)
        for key in list(kept.slots.current):
            kept.slots.drop(key)
        for promise in list(kept.slots.promises):
            kept.slots.drop_promise(promise)
        kept.write()
        kept.storage.close()
        with sqlite3.connect(path / FILES[0]) as database:
            for table in ("entries", "batches", "prepares"):
                assert database.execute(f"SELECT count(*) FROM {table}").fetchone() == (0,), table
        database.close()


def test_exact_entries_that_share_a_batch_have_their_certificates_after_a_restart(tmp_path: Path) -> None:
    cluster = Cluster(configuration=exact_configuration())
    configuration, client, node = cluster.configuration, cluster.client(), cluster.nodes[0]
    identity, storage = Identity(configuration.cluster_id, configuration.digest, node.key), SqliteStorage(tmp_path)
    storage.open(identity, node.slots)
    journal = node.slots.journal = Journal()
    journal.shards[0] = node.slots.shards[0]
    for keys in (range(9), range(4, 12)):  # The second batch replaces some entries of the first.
        for i in keys:
            ask(client, plus(), f"k{i}")
        client.run()
        storage.write(journal, node.slots)
        journal.clear()
    storage.close()
    again, storage = cluster.start(0, floor_us=0).slots, SqliteStorage(tmp_path)
    assert storage.open(identity, again)
    storage.close()
    assert picture(again) == picture(node.slots)
    assert again.memory.bytes_used == node.slots.memory.bytes_used
    assert len({client.core.verifier.check_entry(held.entry()).slot for _, held in again}) == 12


def test_batched_tombstones_keep_their_rows_and_are_batched_again_after_a_restart(tmp_path: Path) -> None:
    cluster = Cluster(configuration=exact_configuration())
    configuration, client, node = cluster.configuration, cluster.client(), cluster.nodes[0]
    identity, storage = Identity(configuration.cluster_id, configuration.digest, node.key), SqliteStorage(tmp_path)
    storage.open(identity, node.slots)
    journal = node.slots.journal = Journal()
    journal.shards[0] = node.slots.shards[0]
    for change, keys in ((plus(), range(12)), (delete(), range(6)), (delete(), range(6, 12)), (plus(), [7])):
        cluster.now_us += 6_000_000
        for i in keys:
            ask(client, change, f"k{i}")
        client.run()
        storage.write(journal, node.slots)
        journal.clear()
        node.tick(cluster.now_us)
    node.tick(cluster.now_us + 8_000_000)  # The first six tombstones go.
    storage.write(journal, node.slots)
    storage.close()
    again, storage = cluster.start(0, floor_us=0).slots, SqliteStorage(tmp_path)
    assert storage.open(identity, again)
    storage.close()
    again.reaper.batch_tombstones(cluster.now_us, 100)
    assert {slot: held.entry() for slot, held in again} == {slot: held.entry() for slot, held in node.slots}
    assert len(again.current) == 6
    assert again.memory.bytes_used <= node.slots.memory.bytes_used


# --- when stored state is valid ---


@pytest.mark.parametrize(("durability", "counts"), [("process", False), ("power", True)])
def test_after_a_machine_crash_stored_state_is_valid_only_with_durability_power(
    tmp_path: Path, durability: str, counts: bool
) -> None:
    """§7: after a crash of the machine, stored state is valid only with the durability "power"."""
    kept = Kept(tmp_path / "a", durability=durability)
    kept.frame(SOME[0])
    left = killed(tmp_path / "a", tmp_path / "b")
    kept.storage.close()
    found = loaded(left, durability=durability, boot="boot 2")
    assert found == (picture(kept.slots) if counts else None)
    # Data that was written with "process" stays invalid if the node restarts with "power".
    if not counts:
        kept = Kept(tmp_path / "a", durability=durability)
        left = killed(tmp_path / "a", tmp_path / "c")
        kept.storage.close()
        assert loaded(left, durability="power", boot="boot 2") is None


def test_without_a_boot_id_only_a_clean_stop_keeps_stored_state_valid(tmp_path: Path) -> None:
    kept = Kept(tmp_path / "a", boot="")
    left = killed(tmp_path / "a", tmp_path / "b")
    kept.storage.close()
    assert loaded(left, boot="") is None
    assert loaded(tmp_path / "a", boot="") is not None


def test_only_the_owner_can_access_the_files(tmp_path: Path) -> None:
    kept = Kept(tmp_path / "a")
    modes = {path.name: path.stat().st_mode & 0o077 for path in (tmp_path / "a").glob("entries*")}
    assert set(modes) == {FILES[0], FILES[1], "entries.sqlite-shm"}
    assert not any(modes.values())
    kept.storage.close()


def test_a_database_without_its_mark_does_not_count(tmp_path: Path) -> None:
    """Without the file state.json the stored state is not valid."""
    Kept(tmp_path).storage.close()
    (tmp_path / "state.json").unlink()
    assert loaded(tmp_path) is None


def test_a_data_directory_belongs_to_one_process_and_one_node(tmp_path: Path) -> None:
    """A data directory is refused if another process uses it, or if it belongs to another node."""
    kept = Kept(tmp_path)
    with pytest.raises(Misuse, match="another process"):
        Kept(tmp_path)
    kept.storage.close()
    for changes in ({"key": b"other" + bytes(27)}, {"cluster_id": "other"}):
        with pytest.raises(Misuse, match="data directory of its own"):
            Kept(tmp_path, **changes)  # type: ignore[arg-type]
    assert loaded(tmp_path) is not None, "a wrong call must not cost the right node its state"


def test_another_configuration_does_not_count_and_is_set_aside(tmp_path: Path) -> None:
    Kept(tmp_path).storage.close()
    assert loaded(tmp_path, configuration=b"d" * 32) is None
    assert (tmp_path / "entries.sqlite.other-configuration-1").exists()


def test_an_unusable_directory_or_unknown_durability_gives_a_clear_error(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(DiskFailed, match="cannot be used"):
        Kept(tmp_path / "file")
    with pytest.raises(Misuse, match="durability"):
        SqliteStorage(tmp_path, durability="hope")


# --- damage ---


def _flip(path: Path, seed: int) -> None:
    chance = random.Random(seed)
    files = [path / name for name in FILES if (path / name).exists() and (path / name).stat().st_size]
    file = chance.choice(files)
    data = bytearray(file.read_bytes())
    kind = chance.random()
    if kind < 0.7:
        for _ in range(chance.choice((1, 1, 2, 40))):
            data[chance.randrange(len(data))] ^= 1 << chance.randrange(8)
    elif kind < 0.85:
        at = chance.randrange(len(data))
        length = min(chance.choice((1, 64, 512, 4096)), len(data) - at)
        data[at : at + length] = chance.choice((bytes(length), chance.randbytes(length)))
    else:
        del data[chance.randrange(len(data)) :]
    file.write_bytes(data)


@settings(deadline=None, max_examples=200)
@example(True, 2673)  # This seed changes the type of a stored value from blob to text.
@given(st.booleans(), st.integers(0, 1 << 32))
def test_a_damaged_file_is_never_taken_for_the_truth(stopped: bool, seed: int) -> None:
    """A database with random damage is either read completely, or it is rejected.

    The last commit in the log must be intact here. test_wal.py covers damage to that commit.
    """
    with directory() as path:
        kept = Kept(path / "a")
        for each in SOME:
            kept.frame(each)
        expected = picture(kept.slots)
        if not stopped:
            left = killed(path / "a", path / "b")
        kept.storage.close()
        if stopped:
            left = path / "a"
        log = left / FILES[1]
        tail = log.read_bytes()[-2072:] if log.exists() else b""
        _flip(left, seed)
        if tail and not (log.exists() and log.read_bytes().endswith(tail)):
            return
        found = loaded(left)
        assert found in (None, expected)


def test_a_damaged_file_is_set_aside_and_the_node_starts_empty(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    for _ in range(ASIDE_MAX + 2):
        Kept(tmp_path).storage.close()
        data = bytearray((tmp_path / FILES[0]).read_bytes())
        data[2048:] = bytes(len(data) - 2048)
        (tmp_path / FILES[0]).write_bytes(data)
        kept = Kept(tmp_path)
        assert not kept.resumed
        assert "damaged" in kept.storage.set_aside
        kept.frame(SOME[0])
        kept.storage.close()
        assert loaded(tmp_path) == picture(kept.slots)
    assert "damaged-1" in caplog.text
    assert len(list(tmp_path.glob("*.damaged-?"))) == ASIDE_MAX


def test_invalid_text_counts_as_damage(tmp_path: Path) -> None:
    """One flipped bit can turn a blob into an invalid text. SQLite does not notice, but storage does."""
    kept = Kept(tmp_path)
    kept.frame(SOME[0])
    kept.storage.close()
    with closing(sqlite3.connect(tmp_path / FILES[0])) as database, database:
        changed = database.execute("UPDATE batches SET certificate = CAST(X'ff00' AS TEXT)").rowcount
    assert changed
    kept = Kept(tmp_path)
    assert not kept.resumed
    assert "damaged" in kept.storage.set_aside
    kept.storage.close()


def test_a_table_with_other_columns_is_damage(tmp_path: Path) -> None:
    """One flipped bit can change a table's definition so that SQLite still accepts it."""
    kept = Kept(tmp_path / "a")
    kept.frame(SOME[0])
    kept.storage.close()
    file = tmp_path / "a" / FILES[0]
    file.write_bytes(file.read_bytes().replace(b"floor_us INTEGER,", b"floor_us INTEGER "))
    assert loaded(tmp_path / "a") is None
    assert (tmp_path / "a" / f"{FILES[0]}.damaged-1").exists()


def test_rows_that_are_missing_are_noticed(tmp_path: Path) -> None:
    """Storage notices a missing row, even if SQLite finds the database intact."""
    for number, table in enumerate(("entries", "prepares", "batches", "shards", "totals", "about")):
        kept = Kept(tmp_path / str(number))
        for each in SOME:
            kept.frame(each)
        kept.storage.close()
        with sqlite3.connect(tmp_path / str(number) / FILES[0]) as database:
            changed = database.execute(f"DELETE FROM {table} WHERE rowid = (SELECT max(rowid) FROM {table})").rowcount
        database.close()
        assert changed == 1
        assert loaded(tmp_path / str(number)) is None, table


def test_a_damaged_note_of_dropped_entries_is_noticed(tmp_path: Path) -> None:
    """Without the note, a joining node could take a value that a revoked writer had replaced (joining rule 7)."""
    for name, damage in (("intact", "gone"), ("lost", "NULL"), ("changed", "x'80'"), ("a number", "7")):
        kept = Kept(tmp_path / name)
        shard = kept.slots.shards[0]
        shard.recovering, shard.slot_floors = True, {b"slot": 5}
        kept.slots.floors.raise_plain(shard, 5)
        kept.write()
        kept.storage.close()
        with closing(sqlite3.connect(tmp_path / name / FILES[0])) as database, database:
            database.execute(f"UPDATE shards SET gone = {damage} WHERE number = 0")
        assert loaded(tmp_path / name) == (picture(kept.slots) if name == "intact" else None), name


# --- full or failing disks ---


def test_a_failed_write_is_undone_and_stored_state_stays(tmp_path: Path) -> None:
    """If the disk is full, the failed write can be undone, and the node works again once there is room."""
    kept = Kept(tmp_path / "a")
    kept.frame(SOME[0])
    stored = picture(kept.slots)
    database = kept.storage._database
    assert database is not None
    (pages,) = database.execute("PRAGMA page_count").fetchone()
    database.execute(f"PRAGMA max_page_count = {pages}").fetchall()
    kept.slots.memory.bytes_max = 1 << 24
    before, fault = stored, ""
    for number in range(1000):
        before = picture(kept.slots)
        apply(kept.slots, [("floor", number % 4, number + 30), *(("promise", i % 4, number + i) for i in range(8))])
        try:
            kept.write()
        except NotStored as told:
            fault = str(told)
            break
    assert "full" in fault
    kept.slots.undo(kept.journal)
    assert picture(kept.slots) == before
    assert stored["entries"] == before["entries"]
    assert not kept.storage.status()["storage_takes_writes"]
    with pytest.raises(NotStored):
        kept.storage.probe()
    database.execute("PRAGMA max_page_count = 1000000").fetchall()
    kept.storage.probe()
    assert kept.storage.status()["storage_takes_writes"]
    kept.frame(SOME[1])
    left = killed(tmp_path / "a", tmp_path / "b")
    kept.storage.close()
    assert loaded(left) == picture(kept.slots)


# --- power cuts ---


class Disk:
    """A disk that only keeps synced parts of the log for certain.

    A power cut keeps or loses each unsynced sector at random.
    """

    def __init__(self, log: Path) -> None:
        self._log = log
        self.durable = b""

    def sync(self, descriptor: int) -> None:
        os.fdatasync(descriptor)
        if self._log.exists() and os.path.samestat(os.fstat(descriptor), self._log.stat()):
            self.durable = self._log.read_bytes()

    def cut(self, chance: random.Random) -> bytes:
        """Return a possible content of the log after a power cut."""
        written, durable = self._log.read_bytes(), self.durable
        assert written.startswith(durable[:32])
        share = chance.random()
        left = bytearray()
        for at in range(0, len(written), 512):
            old = durable[at : at + 512]
            new = written[at : at + 512]
            left += new if chance.random() < share else old.ljust(len(new), b"\0")
        return bytes(left[: chance.randint(len(durable), len(written))])


async def _cut(path: Path, some: list[Any], seed: int, *, honest: bool, patch: pytest.MonkeyPatch) -> bool:
    """Write the changes in `some`, and cut the power. Return whether all writes that `synced` confirmed survive."""
    chance = random.Random(seed)
    disk = Disk(path / "a" / FILES[1])
    if honest:
        patch.setattr(module, "sync", disk.sync)
    kept = Kept(path / "a", durability="power")
    pictures, waited = [picture(kept.slots)], -1
    for each in some:
        kept.frame(each)
        pictures.append(picture(kept.slots))
        if chance.random() < 0.5:
            waiting = kept.storage.synced()
            if waiting is not None:
                await waiting
            waited = len(pictures) - 1
    left = killed(path / "a", path / "b")
    (left / FILES[1]).write_bytes(disk.cut(chance))
    kept.storage.close()
    found = loaded(left, durability="power", boot="boot 2")
    if waited >= 0:
        return found in pictures[waited:]
    return found is None or found in pictures


@settings(deadline=None, max_examples=100)
@given(st.lists(st.sampled_from(SOME), min_size=1, max_size=12), st.integers(0, 1 << 32))
def test_a_power_cut_takes_nothing_that_was_waited_for(some: list[Any], seed: int) -> None:
    """With the durability "power", a power cut loses nothing that `synced` has confirmed."""
    with directory() as path, pytest.MonkeyPatch.context() as patch:
        assert asyncio.run(_cut(path, some, seed, honest=True, patch=patch))


def test_the_test_above_notices_a_disk_that_does_not_sync() -> None:
    """Without real syncs the previous test must fail."""
    lost = 0
    for seed in range(10):
        with directory() as path, pytest.MonkeyPatch.context() as patch:
            lost += not asyncio.run(_cut(path, SOME * 3, seed, honest=False, patch=patch))
    assert lost


async def test_a_failed_sync_raises_in_every_waiter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    kept = Kept(tmp_path, durability="power")
    assert kept.storage._syncer is not None

    def fail() -> None:
        raise OSError(5, "Input/output error")

    kept.storage._syncer._sync = fail
    kept.frame(SOME[0])
    first, second = kept.storage.synced(), kept.storage.synced()
    assert first is not None
    assert second is not None
    for waiting in (first, second):
        with pytest.raises(OSError, match="Input/output"):
            await waiting
    third = kept.storage.synced()
    assert third is not None
    with pytest.raises(OSError, match="Input/output"):
        await third
    kept.storage.close()
    assert loaded(tmp_path, durability="power") is None, "after a failed sync, the stored state must not count"


# --- the log ---


@pytest.mark.parametrize("slow_s", [0.0, 0.3])
def test_the_log_stays_short_and_checkpoints_lose_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, slow_s: float
) -> None:
    """The log is moved into the database in the background. If that is too slow, writes wait for it."""
    move = module.checkpoint
    monkeypatch.setattr(module, "checkpoint", lambda path: (time.sleep(slow_s), move(path)))
    monkeypatch.setattr(module, "LOG_BYTES_STEP", 64 << 10)
    monkeypatch.setattr(module, "LOG_BYTES_MAX", 2 << 20)
    kept = Kept(tmp_path / "a")
    log, longest = tmp_path / "a" / FILES[1], 0
    for number in range(1500):
        kept.frame([("promise", number % 4, number % 25 + 1), ("store", number % 4, number // 50 + 1)])
        longest = max(longest, log.stat().st_size)
    moving = kept.storage._moving
    assert moving is not None
    moving.result()
    # Storage checks the length every 64 transactions, so the log may exceed LOG_BYTES_MAX by LOG_BYTES_STEP plus the
    # size of 64 transactions.
    assert longest < (2 << 20) + (64 << 10) + 64 * (16 << 10)
    assert (tmp_path / "a" / FILES[0]).stat().st_size > 4096, "something was moved"
    left = killed(tmp_path / "a", tmp_path / "b")
    kept.storage.close()
    assert loaded(left) == picture(kept.slots)


def test_a_failed_checkpoint_logs_a_warning_and_loses_nothing(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """If the log cannot be moved into the database, storage logs a warning and keeps working."""
    monkeypatch.setattr(module, "LOG_BYTES_STEP", 32 << 10)
    kept = Kept(tmp_path / "a")
    move = module.checkpoint
    monkeypatch.setattr(module, "checkpoint", lambda path: move(path.parent / "nowhere" / path.name))
    for number in range(200):
        kept.frame([("store", number % 4, number // 10 + 1)])
    moving = kept.storage._moving
    assert moving is not None
    moving.result()
    assert "could not be moved" in caplog.text
    kept.storage.close()
    assert loaded(tmp_path / "a", boot="boot 2") == picture(kept.slots)


async def test_a_waiting_sync_fails_when_storage_closes(tmp_path: Path) -> None:
    """A sync that waits when storage closes fails with an error."""
    kept = Kept(tmp_path, durability="power")
    syncer = kept.storage._syncer
    assert syncer is not None
    first = kept.storage.synced()
    kept.frame(SOME[0])
    second = kept.storage.synced()  # The first sync is still running, so this one waits.
    assert first is not None
    assert second is not None
    kept.storage.close()
    await first
    with pytest.raises(OSError, match="closed"):
        await second
    assert loaded(tmp_path, durability="power") == picture(kept.slots), "it was stored all the same"
