"""The directory of an outbox: one SQLite file for all processes of a host, and two locks."""

import contextlib
import errno
import logging
import os
import sqlite3
import struct
import time
import weakref
from collections.abc import Callable, Collection, Iterator
from io import FileIO
from pathlib import Path
from typing import Final

from quorumcache.client.outbox.changes import OUTBOX_FILE
from quorumcache.client.outbox.incarnations import mount_of
from quorumcache.client.outbox.prefixes import Prefix, Prefixes
from quorumcache.client.outbox.tables import OUTBOX_FORMAT, OUTBOX_SCHEMA, Tables
from quorumcache.client.sqlite_presence import Presence
from quorumcache.client.sqlite_thread import SqliteThread
from quorumcache.driver.runtime.backoff import backoff_s
from quorumcache.driver.runtime.process import this_process
from quorumcache.driver.values.interrupts import is_interrupt
from quorumcache.errors import Misuse, OutcomeUnknown, QueueFull, QuorumCacheError, Unavailable
from quorumcache.files import disk
from quorumcache.storage.connection import connect, create_private

#: A transaction waits so long for those of other threads and processes.
FILE_WAIT_S_MAX: Final = 10.0
REPLACED: Final = "the outbox's file was removed or replaced, so any changes and dead letters in it are lost"
_APPLICATION_ID: Final = 0x71636F62  # "qcob"
_LOG_BYTES_MAX: Final = 4 << 20
#: A commit writes each changed page whole, so small pages make it quick.
_PAGE_BYTES: Final = 1024
#: The file `progress` repeats the columns `last` and `sends`, because SQLite silently drops a damaged end of its log.
_PROGRESS: Final = struct.Struct(">qq")

_log: Final = logging.getLogger("quorumcache.outbox")


class HeldUp(Unavailable):
    """Another process has kept a lock of the outbox for too long."""


class OutboxFile:
    """One process's access to the directory. Any thread may use it. It opens the file when it is needed."""

    def __init__(self, directory: str) -> None:
        _release_copies()
        #: The prefixes that a file gets if it replaces the one which this process has used.
        self.prefixes: Collection[Prefix] = ()
        #: Whether that has happened. `flush` reports and resets it.
        self.was_replaced = False
        #: The file's inode and its column `last`, after this process's latest transaction.
        self._known_inode = self._known_last = 0
        self.directory = directory
        self._path = os.path.join(directory, OUTBOX_FILE)
        self._progress_path = os.path.join(directory, "progress")
        self._database: sqlite3.Connection | None = None
        self._presence = Presence()
        self._inode = 0
        self._syncs: bool | None = None
        self._turn: FileIO | None = None
        self.is_in_transaction = False
        # A child that inherits an open database believes that it holds its parent's locks.
        self.thread = SqliteThread("quorumcache outbox", before_fork=self.close)
        _files.add(self)

    def check(self, cluster_id: str | None) -> None:
        """Create the file, or read all of it. A program that opens it names its cluster. Raises as `run` does."""

        def read_all(tables: Tables) -> None:
            if (finding := tables.execute("PRAGMA quick_check(1)").fetchone()[0]) != "ok":
                raise sqlite3.DatabaseError(finding)
            if cluster_id is not None:
                tables.bind(cluster_id)

        try:
            self._run_or_peek(read_all)
        finally:
            self.close()

    def run[T](self, work: Callable[[Tables], T], *, syncs: bool = False, since_s: float | None = None) -> T:
        """Return the result of `work`, which runs in one transaction. With `syncs`, that survives a power cut.

        `since_s` is the monotonic time since which the caller has waited behind other calls.
        Raises QueueFull for a full disk, Misuse for a file that is damaged or foreign, and else Unavailable.
        """
        end_s = (time.monotonic() if since_s is None else since_s) + FILE_WAIT_S_MAX
        with self.thread.busy:
            if self.is_in_transaction:
                raise Unavailable("a merge rule or signal handler has called the outbox within another call")
            try:
                self.is_in_transaction = True
                with self._open_progress() as progress:
                    self._lock(progress, end_s)
                    if not self._is_open():
                        self._open_or_leave(progress)
                    result, tables = self._transact(work, progress, syncs)
            except (sqlite3.Error, OSError) as error:
                if is_interrupt(error):  # A TimeoutError is an OSError.
                    raise
                raise self._error_of(error) from error
            finally:
                self.is_in_transaction = False
        self._tell(tables)
        return result

    async def call[T](self, work: Callable[[Tables], T], *, syncs: bool = False) -> T:
        """Do `run` outside the event loop."""
        since_s = time.monotonic()
        return await self.thread.run(lambda: self.run(work, syncs=syncs, since_s=since_s))

    def read_blocking[T](self, work: Callable[[Tables], T], since_s: float | None = None) -> T:
        """Do `run` for `work` that changes nothing. If the file is open, this waits for no other process."""
        with self.thread.busy:
            try:
                if self.is_in_transaction or not self._is_open():
                    return self._run_or_peek(work, since_s)
                assert self._database is not None
                try:
                    self.is_in_transaction = True
                    with self._database:
                        self._database.execute("BEGIN")
                        return work(Tables(self._database))
                finally:
                    self.is_in_transaction = False
            except (sqlite3.Error, OSError) as error:
                if isinstance(error, QuorumCacheError) or is_interrupt(error):
                    raise
                raise self._error_of(error) from error

    async def read[T](self, work: Callable[[Tables], T]) -> T:
        """Do `read_blocking` for short `work`. It stays in the event loop, unless it would have to wait."""
        if self._inode and self.thread.busy.acquire(blocking=False):
            try:
                return self.read_blocking(work)
            finally:
                self.thread.busy.release()
        return await self.read_long(work)

    async def read_long[T](self, work: Callable[[Tables], T]) -> T:
        """Do `read_blocking` outside the event loop."""
        since_s = time.monotonic()
        return await self.thread.run(lambda: self.read_blocking(work, since_s))

    @contextlib.contextmanager
    def turn(self) -> Iterator[bool]:
        """Yield whether this process is the one that delivers. The system ends the turn of a dead process."""
        try:
            self._turn = turn = FileIO(os.path.join(self.directory, "delivery"), "r+", opener=_open_private)
        except OSError as error:
            raise self._error_of(error) from error
        with turn:
            is_own = _try_lock(turn)
            try:
                yield is_own
            finally:
                if is_own and not turn.closed:
                    disk.unlock(turn.fileno())  # A fork may have copied the descriptor unnoticed.

    def end_turn(self) -> None:
        """Give up a turn whose task no longer runs here."""
        if self._turn is not None:
            self._turn.close()

    def close(self) -> None:
        """Close the database until its next use."""
        with self.thread.busy:
            self._disconnect()

    def release(self) -> None:
        """Close all descriptors, while no thread uses this object."""
        self.end_turn()
        self._disconnect()

    def __del__(self) -> None:
        self.release()

    def _run_or_peek[T](self, work: Callable[[Tables], T], since_s: float | None = None) -> T:
        """Do `run`. Opening the file needs some room, so on a full disk, only read it."""
        try:
            return self.run(work, since_s=since_s)
        except QueueFull:
            with self.thread.busy, contextlib.suppress(OSError), self._open_progress() as progress:
                self._lock(progress, time.monotonic() + FILE_WAIT_S_MAX)
                # The exclusive mode needs no index file. It fails if a process has the file open, which then has one.
                for mode in ("NORMAL", "EXCLUSIVE"):
                    with contextlib.suppress(sqlite3.Error), contextlib.closing(connect(self._path, timeout=0)) as peek:
                        peek.executescript(f"PRAGMA locking_mode={mode}; PRAGMA query_only=ON; BEGIN")
                        if peek.execute("PRAGMA user_version").fetchone()[0] == OUTBOX_FORMAT:
                            return work(Tables(peek))
            raise

    def _open_or_leave(self, progress: FileIO) -> None:
        try:
            self._open(progress)
        except BaseException:
            self._disconnect()  # Its locks would keep other processes from reading on a full disk.
            raise

    def _disconnect(self) -> None:
        database, self._database, self._syncs, self._inode = self._database, None, None, 0
        self._presence.leave(database)

    def _open_progress(self) -> FileIO:
        try:
            return FileIO(self._progress_path, "r+")
        except FileNotFoundError:
            os.makedirs(self.directory, mode=0o700, exist_ok=True)
            return FileIO(self._progress_path, "r+", opener=_open_private)

    def _lock(self, progress: FileIO, end_s: float) -> None:
        """SQLite's own lock would not do: it sleeps for up to 100 ms, and lets a checkpoint race with a commit."""
        attempt = 0
        while not _try_lock(progress):
            if time.monotonic() >= end_s:
                raise HeldUp(
                    f"another process has kept the outbox {self.directory} locked for {FILE_WAIT_S_MAX:g} s: "
                    "check whether that process is stopped, or the disk hangs"
                )
            time.sleep(backoff_s(attempt := attempt + 1, 0.0001, 0.002))

    def _is_open(self) -> bool:
        """Return False also if the file was deleted or replaced. Changes in the open one would be lost."""
        try:
            return self._database is not None and os.stat(self._path).st_ino == self._inode
        except FileNotFoundError:
            return False

    def _open(self, progress: FileIO) -> None:
        self._disconnect()
        create_private(self._path)
        inode = os.stat(self._path).st_ino
        noted = progress.read(_PROGRESS.size)
        progress.seek(0)
        self._database = database = connect(self._path, timeout=FILE_WAIT_S_MAX, check_same_thread=False)
        is_new = not database.execute("SELECT count(*) FROM sqlite_master").fetchone()[0]
        owner, version = (database.execute(f"PRAGMA {x}").fetchone()[0] for x in ("application_id", "user_version"))
        if not is_new and (owner != _APPLICATION_ID or version not in range(1, OUTBOX_FORMAT + 1)):
            raise Misuse(f"{self._path} is another program's database, or from a later version of quorumcache")
        database.executescript(
            f"PRAGMA page_size={_PAGE_BYTES}; PRAGMA journal_mode=WAL; PRAGMA journal_size_limit={_LOG_BYTES_MAX};"
            f"PRAGMA wal_autocheckpoint={_LOG_BYTES_MAX // _PAGE_BYTES * 9 // 10}; PRAGMA temp_store=MEMORY"
        )
        self._presence.enter_database(self._path)

        def prepare(tables: Tables) -> bool:
            self._presence.enter_index(self._path)
            if is_new:
                self._create(database, inode)
            elif version < OUTBOX_FORMAT:
                tables.upgrade(version)
                database.execute(f"PRAGMA user_version={OUTBOX_FORMAT}")
            tables.note_mount(mount_of(self._path))
            _compare(tables, inode, *(_PROGRESS.unpack(noted) if len(noted) == _PROGRESS.size else (0, 0)))
            # A file that no process has open may pass its inode on to the next one.
            is_another = is_new or inode != self._known_inode or tables.fact("last") < self._known_last
            if not (self._known_inode and is_another):
                return False
            if not tables.buried:
                tables.note_loss(REPLACED)
            Prefixes(tables).restore(list(self.prefixes))
            return True

        is_replaced, tables = self._transact(prepare, progress, syncs=True)
        self.was_replaced |= is_replaced
        self._tell(tables)
        progress.seek(0)
        self._inode = self._known_inode = inode

    def _create(self, database: sqlite3.Connection, inode: int) -> None:
        for statement in OUTBOX_SCHEMA.split(";"):
            database.execute(statement)
        database.execute(f"PRAGMA application_id={_APPLICATION_ID}")
        database.execute(f"PRAGMA user_version={OUTBOX_FORMAT}")
        database.execute("INSERT INTO about (inode) VALUES (?)", (str(inode),))
        with contextlib.suppress(PermissionError):  # This process has then not made the directory.
            disk.sync_directory(Path(self.directory).parent)

    def _transact[T](self, work: Callable[[Tables], T], progress: FileIO, syncs: bool) -> tuple[T, Tables]:
        database = self._database
        assert database is not None
        if syncs != self._syncs:
            self._syncs = None
            database.execute(f"PRAGMA synchronous={'FULL' if syncs else 'NORMAL'}")
            self._syncs = syncs
        changes_count = database.total_changes
        tables = Tables(database)
        with database:
            database.execute("BEGIN IMMEDIATE")
            result = work(tables)
            last, sends = database.execute("SELECT last, sends FROM about").fetchone()
        self._known_last = last
        if database.total_changes != changes_count:
            try:
                progress.write(_PROGRESS.pack(last, sends))
            except OSError as error:  # The transaction counts, so its caller must get no error.
                if is_interrupt(error):
                    raise
                _log.warning("%s cannot be written: %s", self._progress_path, error)
        return result, tables

    def _tell(self, tables: Tables) -> None:
        for cause, message in tables.buried.items():
            _log.warning("an outbox has dead letters (%s): %s", cause, message, extra={"outbox": self.directory})

    def _error_of(self, error: sqlite3.Error | OSError) -> QuorumCacheError:
        text = f"the outbox {self.directory} cannot be used: {error}"
        name = getattr(error, "sqlite_errorname", "")
        if name in ("SQLITE_FULL", "SQLITE_IOERR_SHMSIZE") or getattr(error, "errno", None) == errno.ENOSPC:
            return QueueFull(f"{text}. Make room on its disk")
        if name == "SQLITE_IOERR_FSYNC":
            return OutcomeUnknown(f"{text}. The change may be stored or not")
        if type(error) is sqlite3.DatabaseError:
            return Misuse(f"{text}. It is damaged, and may hold changes that the cluster lacks: set it aside")
        return Misuse(text) if isinstance(error, PermissionError | NotADirectoryError) else Unavailable(text)


def _compare(tables: Tables, inode: int, last: int, sends: int) -> None:
    """Notice a file that was copied, or is older than the file `progress` says."""
    if tables.fact("inode") != str(inode):
        tables.distrust("the file is a copy, so its original may deliver this change too")
        tables.note("inode", str(inode))
    elif tables.fact("sends") < sends:
        tables.distrust("the file is older than its last delivery, so this change may have counted")
    if (lost := last - tables.fact("last")) > 0:
        tables.note_loss(f"the file lacks its last {lost} changes, after a power cut, damage or its replacement")
        tables.begin_incarnation()  # A clone may have the lost adds.


def _try_lock(file: FileIO) -> bool:
    try:
        disk.lock(file.fileno())
    except BlockingIOError:
        return False
    return True


def _open_private(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_CREAT, 0o600)


_files: Final[weakref.WeakSet[OutboxFile]] = weakref.WeakSet()


def _release_copies() -> None:
    """Close the descriptors that a fork has copied. They would keep the lock after the parent's turn."""
    for file in list(_files):
        if file.thread.process != this_process():
            file.release()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_release_copies)
