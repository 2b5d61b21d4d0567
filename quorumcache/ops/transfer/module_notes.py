"""Copies an RDB file without the *notes* of modules: their own data before and after the keys.

A server writes them even if no key belongs to the module, and a server without the module refuses the whole file.
"""

import mmap
import re
from pathlib import Path
from typing import Final

_AUX_FIELD, _NOTE, _END_OF_FILE = 0xFA, 0xF7, 0xFF
#: The mark of a note, the module's id as a number of 64 bits, and "after the keys".
_LAST_NOTES: Final = re.compile(rb"\xf7\x81.{8}\x02\x02", re.DOTALL)
#: The notes after the keys are searched in this many bytes at the file's end.
LAST_NOTES_BYTES_MAX: Final = 16 << 20
_COPIED_BYTES: Final = 1 << 20


class _Cursor:
    """Steps over the parts of a file. Its methods raise LookupError for bytes that are no such part."""

    def __init__(self, data: mmap.mmap, at: int) -> None:
        self._data = data
        self.at = at

    def takes(self, mark: int) -> bool:
        """Step over the next byte if it is `mark`, and return whether it is."""
        is_there = self._data[self.at] == mark
        self.at += is_there
        return is_there

    def skip_string(self) -> None:
        if self.takes(0xC3):  # Compressed: its length, and the original length.
            size = self._number()
            _ = self._number()
        else:
            size = next((1 << power for power in range(3) if self.takes(0xC0 + power)), 0) or self._number()
        self.at += size

    def skip_notes(self) -> None:
        while self.takes(_NOTE):
            self._number()
            while kind := self._number():
                if kind in (1, 2):  # Integers.
                    self._number()
                elif kind == 5:
                    self.skip_string()
                else:  # Floating-point numbers.
                    self.at += {3: 4, 4: 8}[kind]

    def _number(self) -> int:
        first = self._data[self.at]
        start = self.at + 1
        size = first >> 6 if first < 0x80 else {0x80: 4, 0x81: 8}[first]
        self.at = start + size
        return (first & 0x3F if first < 0x80 else 0) << 8 * size | int.from_bytes(self._data[start : self.at])


def copy_without_notes(file: Path, copy: Path) -> bool:
    """Write `copy` without a checksum, and return True. Return False if `file` has no valid note. Raises OSError."""
    with file.open("rb") as opened, mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_READ) as data:
        end = len(data) - (9 if data[-9] == _END_OF_FILE else 49)
        cursor = _Cursor(data, len(b"REDIS0009"))
        try:
            while cursor.takes(_AUX_FIELD):
                cursor.skip_string()
                cursor.skip_string()
            head_end = cursor.at
            cursor.skip_notes()
        except LookupError:
            return False
        marks = [x.start() for x in _LAST_NOTES.finditer(data, max(cursor.at, end - LAST_NOTES_BYTES_MAX))]
        keys_end = next((at for at in marks if _are_notes(data, at, end)), end)
        if (head_end, keys_end) == (cursor.at, end):
            return False
        with copy.open("wb") as out:
            out.write(data[:head_end])
            for at in range(cursor.at, keys_end, _COPIED_BYTES):
                out.write(data[at : min(at + _COPIED_BYTES, keys_end)])
            out.write(bytes((_END_OF_FILE,)) + bytes(8))
    return True


def _are_notes(data: mmap.mmap, start: int, end: int) -> bool:
    cursor = _Cursor(data, start)
    try:
        cursor.skip_notes()
    except LookupError:
        return False
    return cursor.at == end
