"""Tells a damaged write-ahead log from one whose last transaction is half-written.

SQLite reads a log up to the first frame that is not valid, and silently ignores the rest. That does no harm if the
process was killed: the frame is half-written, and nobody was told that its transaction is stored. If later frames
follow, the frame was damaged, and stored transactions are missing.

This check is for a start without the note of progress.py, which notices more.

Formats: https://www.sqlite.org/fileformat2.html#the_write_ahead_log and https://www.sqlite.org/walformat.html
"""

import struct
from pathlib import Path
from typing import BinaryIO, Final

_LOG_HEADER: Final = struct.Struct(">IIII8sII")
_FRAME: Final = struct.Struct(">8s8sII")
_MAGIC: Final = 0x377F0682  # The lowest bit is set if the log's checksums are big-endian.
#: The index begins with two equal copies of its header. It is in the machine's own byte order.
_INDEX_HEADER: Final = struct.Struct("=16xI28x")

Sums = tuple[int, int]


def committed_frames(index: Path) -> int | None:
    """Return how many frames of the log belong to finished transactions, as its index (`-shm`) says. Return None if
    the index does not say. Raises OSError.

    Call it before SQLite opens the database. SQLite then writes the index again, and closing the file here would drop
    SQLite's locks on it.
    """
    try:
        with index.open("rb") as file:
            first, second = file.read(_INDEX_HEADER.size), file.read(_INDEX_HEADER.size)
    except FileNotFoundError:
        return None
    if len(second) < _INDEX_HEADER.size or first != second or not any(first):
        return None
    (count,) = _INDEX_HEADER.unpack(first)
    return int(count)


def is_damaged(log: Path, valid_count: int, committed_count: int | None) -> bool:
    """Return whether the log lost finished transactions. SQLite reads its first `valid_count` frames, and
    `committed_count` is what `committed_frames` returned. Raises OSError."""
    if committed_count is not None and committed_count <= valid_count:
        return False
    with log.open("rb") as file:
        head = file.read(_LOG_HEADER.size)
        if len(head) < _LOG_HEADER.size:
            return bool(committed_count)
        magic, _version, page_bytes, _sequence, salt, *stored = _LOG_HEADER.unpack(head)
        if magic & ~1 != _MAGIC or not 512 <= page_bytes <= 65536 or list(_sums(head[:24], magic, (0, 0))) != stored:
            return True
        return _goes_on_after_a_bad_frame(file, magic, page_bytes, salt, valid_count)


def _goes_on_after_a_bad_frame(file: BinaryIO, magic: int, page_bytes: int, salt: bytes, valid_count: int) -> bool:
    """Return whether another frame follows an invalid one. Frames that predate the log's last reset do not count."""
    step = _FRAME.size + page_bytes
    # Each checksum continues the previous one. Start with the last 8 bytes of the last valid frame's header, or of the
    # log's header if no frame is valid.
    file.seek(_LOG_HEADER.size - 8 if not valid_count else _LOG_HEADER.size + (valid_count - 1) * step + 16)
    sums: Sums | None = struct.unpack(">II", file.read(8))
    file.seek(_LOG_HEADER.size + valid_count * step)
    while len(frame := file.read(step)) == step:
        begin, frame_salt, *stored = _FRAME.unpack_from(frame)
        if sums is None:
            if frame_salt == salt:
                return True
            continue
        sums = _sums(begin + frame[_FRAME.size :], magic, sums)
        if frame_salt != salt or list(sums) != stored:
            sums = None
    return False


def _sums(data: bytes, magic: int, sums: Sums) -> Sums:
    """Return a log's running checksum after these bytes."""
    first, second = sums
    words = iter(struct.unpack(f"{'>' if magic & 1 else '<'}{len(data) // 4}I", data))
    for even, odd in zip(words, words, strict=True):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return first, second
