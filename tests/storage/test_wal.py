"""A log is valid if only its last transaction is half-written. It is damaged if it lost a stored transaction.

The log is SQLite's write-ahead log. A *frame* is here one page in that log, with its header.
"""

import contextlib
import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from quorumcache.storage.connection import connect
from quorumcache.storage.wal import committed_frames, is_damaged
from tests.storage.stored_node import SOME, Kept, directory, killed, loaded
from tests.support.slot_steps import picture

HEADER_BYTES: Final = 32
FRAME_BYTES: Final = 24 + 512


class Files:
    """The content of a database, its log and the log's index at one moment."""

    def __init__(self, path: Path) -> None:
        self.database, self.log, self.index = (Path(f"{path}{end}").read_bytes() for end in ("", "-wal", "-shm"))


class Images:
    """A database that counts to 3 in three transactions, with copies of its files after each one.

    SQLite overwrites an older, longer log with these transactions, so old frames follow the last one.
    """

    def __init__(self, place: Path) -> None:
        self._place = place
        path = place / "counted"
        with contextlib.closing(connect(path)) as database:
            database.execute("PRAGMA page_size = 512")
            database.execute("PRAGMA journal_mode = WAL").fetchall()
            database.execute("CREATE TABLE numbers (number INTEGER, filler BLOB)")
            database.execute("INSERT INTO numbers VALUES (0, zeroblob(700))")
            for _ in range(9):
                database.execute("UPDATE numbers SET filler = randomblob(700)")
            database.execute("PRAGMA wal_checkpoint(RESTART)").fetchall()
            self.files, self.ends = [], []
            for number in (1, 2, 3):
                database.execute("UPDATE numbers SET number = ?, filler = randomblob(700)", (number,))
                self.files.append(Files(path))
                count = committed_frames(Path(f"{path}-shm"))
                assert count is not None
                self.ends.append(HEADER_BYTES + count * FRAME_BYTES)

    def places(self) -> Iterator[int]:
        """Yield the positions that tests damage.

        They are all bytes of the frame headers of transactions 2 and 3, and every fourth byte of the pages.
        """
        for at in range(self.ends[0], self.ends[2]):
            if (at - HEADER_BYTES) % FRAME_BYTES < 24 or at % 4 == 0:
                yield at

    def read(self, log: bytes, index: bytes | None) -> int | str:
        """Return the number that SQLite reads with this log, or "damaged"."""
        path = self._place / "read"
        path.write_bytes(self.files[0].database)
        Path(f"{path}-wal").write_bytes(log)
        Path(f"{path}-shm").unlink(missing_ok=True)
        if index is not None:
            Path(f"{path}-shm").write_bytes(index)
        committed_count = committed_frames(Path(f"{path}-shm"))
        with contextlib.closing(connect(path)) as database:
            ((number,),) = database.execute("SELECT number FROM numbers")
            ((_, valid_count, _),) = database.execute("PRAGMA wal_checkpoint(PASSIVE)")
            return "damaged" if is_damaged(Path(f"{path}-wal"), valid_count, committed_count) else int(number)


@pytest.fixture(scope="module")
def images() -> Iterator[Images]:
    with directory() as path:
        yield Images(path)


def test_the_images_are_what_the_tests_need(images: Images) -> None:
    """Each transaction has several frames, and old frames follow the last one."""
    assert [images.read(files.log, files.index) for files in images.files] == [1, 2, 3]
    assert [images.read(files.log, None) for files in images.files] == [1, 2, 3]
    first, second, third = images.ends
    assert min(second - first, third - second) >= 2 * FRAME_BYTES
    assert len(images.files[2].log) > third


def test_a_kill_at_any_byte_of_the_last_transaction_is_no_damage(images: Images) -> None:
    """A kill may leave half a transaction in the log: SQLite writes frames before it counts them in the index."""
    _, before, after = images.files
    for at in range(images.ends[1], images.ends[2]):
        log = after.log[:at] + before.log[at:]
        is_whole = log == after.log  # The last random bytes may equal the old ones.
        assert images.read(log, before.index) == (3 if is_whole else 2), at
    assert images.read(after.log, before.index) == 3


def test_a_log_that_ends_at_any_byte_of_its_last_transactions_is_read_up_to_the_last_whole_one(images: Images) -> None:
    """A log that was cut off is read up to its last complete transaction, as SQLite does."""
    last = images.files[2]
    for at in images.places():
        assert images.read(last.log[:at], last.index if at % 8 else None) == (1 if at < images.ends[1] else 2), at


def test_a_changed_byte_is_damage_unless_it_is_in_the_last_frame(images: Images) -> None:
    """A changed byte in the last frame may come from a half-written frame.

    Every earlier frame was complete, so a change there is damage.
    """
    last = images.files[2]
    for at in images.places():
        log = bytearray(last.log)
        log[at] ^= 0x10
        expected = 2 if at >= images.ends[2] - FRAME_BYTES else "damaged"
        assert images.read(bytes(log), last.index if at % 8 else None) == expected, at


def test_a_log_that_is_gone_or_begins_with_damage_is_damaged(images: Images) -> None:
    """A missing log, or one with a damaged header, counts as damaged."""
    last = images.files[2]
    assert images.read(b"", last.index) == "damaged"
    for at in range(HEADER_BYTES):
        log = bytearray(last.log)
        log[at] ^= 0x10
        assert images.read(bytes(log), last.index) == "damaged", at


def test_a_transaction_that_was_rolled_back_leaves_no_damage(tmp_path: Path) -> None:
    """SQLite writes a large transaction to the log before its end.

    After a rollback, later transactions overwrite only some of those frames. The leftover frames are not damage.
    """
    path = tmp_path / "database"
    with contextlib.closing(connect(path)) as database:
        database.execute("PRAGMA journal_mode = WAL").fetchall()
        database.execute("PRAGMA cache_size = 10")
        database.execute("CREATE TABLE numbers (number INTEGER PRIMARY KEY, filler BLOB)")
        before = Path(f"{path}-wal").stat().st_size
        database.execute("BEGIN")
        database.executemany("INSERT INTO numbers VALUES (?, randomblob(3000))", [(i,) for i in range(100)])
        database.execute("ROLLBACK")
        assert Path(f"{path}-wal").stat().st_size > before
        database.execute("INSERT INTO numbers VALUES (1, NULL)")
        for end in ("", "-wal", "-shm"):
            shutil.copy(f"{path}{end}", tmp_path / f"left{end}")
    left = tmp_path / "left"
    committed_count = committed_frames(Path(f"{left}-shm"))
    with contextlib.closing(connect(left)) as database:
        assert database.execute("SELECT count(*) FROM numbers").fetchall() == [(1,)]
        ((_, valid_count, _),) = database.execute("PRAGMA wal_checkpoint(PASSIVE)")
    assert valid_count == committed_count
    assert not is_damaged(Path(f"{left}-wal"), valid_count, committed_count)


def test_a_node_goes_on_after_a_half_written_frame_and_not_after_damage(tmp_path: Path) -> None:
    kept = Kept(tmp_path / "node")
    kept.frame(SOME[0])
    kept.frame(SOME[1])
    expected = picture(kept.slots)
    left = killed(tmp_path / "node", tmp_path / "left")
    kept.frame(SOME[2])
    later = killed(tmp_path / "node", tmp_path / "later")
    kept.storage.close()
    logs = [(path / "entries.sqlite-wal").read_bytes() for path in (left, later)]
    (left / "entries.sqlite-wal").write_bytes(logs[1][: len(logs[0]) + 100])
    assert loaded(left) == expected
    (later / "entries.sqlite-wal").write_bytes(logs[0][:-100] + bytes(100) + logs[1][len(logs[0]) :])
    assert loaded(later) is None
