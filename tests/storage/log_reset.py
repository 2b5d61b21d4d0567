"""Commits at the worst moment of a checkpoint, and prints whether the file is whole: python log_reset.py PATH HOW

A checkpoint reads the log's header, unmaps the database file, and only then looks at how much of the log was moved.
This program replaces SQLite's `munmap`, and commits there. HOW is "guarded" for `checkpoint`, or "plain".
"""

import ctypes
import os
import sqlite3
import sys
from typing import Any

from quorumcache.storage import connection as database

#: The position of xSetSystemCall in struct sqlite3_vfs, counted in pointers of 64 bits.
SET_SYSTEM_CALL_AT = 18

path, how = sys.argv[1:]
plain_connect = database.connect
writer = plain_connect(path)
written, is_armed, has_raced = 0, False, False


def write(count: int) -> None:
    global written
    for _ in range(count):
        writer.execute("INSERT INTO rows VALUES (zeroblob(3000))")
        written += 1


@ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t)
def munmap(address: int, size: int) -> int:
    global is_armed, has_raced
    if is_armed:
        is_armed, has_raced = False, True
        write(1)
    return ctypes.CDLL(None).munmap(ctypes.c_void_p(address), ctypes.c_size_t(size))


def arm(statement: str) -> None:
    global is_armed
    is_armed = "wal_checkpoint" in statement


def connect(path: str, **options: Any) -> sqlite3.Connection:
    """Return a connection that has the file mapped, and finds a changed log that was moved completely."""
    connection = plain_connect(path, **options)
    connection.execute("PRAGMA mmap_size = 1000000")
    connection.execute("SELECT count(*) FROM rows").fetchall()
    write(20)
    writer.execute("PRAGMA wal_checkpoint").fetchall()
    connection.set_trace_callback(arm)
    return connection


def main() -> str:
    try:
        library = ctypes.CDLL(sys.modules["_sqlite3"].__file__)
        library.sqlite3_vfs_find.restype = ctypes.c_void_p
    except AttributeError, OSError:
        return "no race"
    vfs = library.sqlite3_vfs_find(None)
    address = ctypes.c_void_p.from_address(vfs + 8 * SET_SYSTEM_CALL_AT).value
    ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_char_p, type(munmap))(address)(vfs, b"munmap", munmap)
    for statement in ("journal_mode = WAL", "wal_autocheckpoint = 0", "synchronous = OFF"):
        writer.execute(f"PRAGMA {statement}").fetchall()
    writer.execute("CREATE TABLE rows (filler BLOB)")
    write(20)
    writer.execute("PRAGMA wal_checkpoint").fetchall()
    if how == "guarded":
        database.connect = connect
        database.checkpoint(path)
    else:
        connect(path).execute("PRAGMA wal_checkpoint(PASSIVE)").fetchall()
    if not has_raced:
        return "no race"
    try:
        write(60)
        writer.execute("PRAGMA wal_checkpoint(TRUNCATE)").fetchall()
        found = plain_connect(path).execute("SELECT count(*), sum(length(filler)) FROM rows").fetchall()
    except sqlite3.DatabaseError:
        return "damaged"
    return "whole" if found == [(written, 3000 * written)] else "damaged"


if __name__ == "__main__":
    print(main(), flush=True)
    os._exit(0)  # SQLite must not call `munmap` above while Python shuts down.
