"""Remembers at which member each cursor of HSCAN, SSCAN and ZSCAN goes on (commands/picking.py)."""

from collections import OrderedDict
from typing import Final

CURSORS_MAX: Final = 16_384
#: A longer name is cut. The scan then goes on a little earlier.
_NAME_BYTES_MAX: Final = 1024


class Cursors:
    """Keeps the last `CURSORS_MAX` cursors for all clients, because a pool may use another connection each time."""

    def __init__(self) -> None:
        self._names: OrderedDict[tuple[bytes, int], bytes] = OrderedDict()

    def keep(self, key: bytes, cursor: int, name: bytes) -> None:
        """Note that `cursor` of `key` goes on at the member `name`."""
        self._names[key, cursor] = name[:_NAME_BYTES_MAX]
        if len(self._names) > CURSORS_MAX:
            self._names.popitem(last=False)

    def find(self, key: bytes, cursor: int) -> bytes:
        """Return the name at which to go on. For an unknown cursor, that is the lowest name."""
        return self._names.get((key, cursor), b"")
