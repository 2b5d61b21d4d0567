"""The file with a node's order of eviction (core/node/store/order.py). It is only a hint, so it is not synced."""

import contextlib
import logging
from pathlib import Path
from typing import Final

from quorumcache.storage.room import free_and_reserve

ORDER_NAME: Final = "eviction-order"
#: A larger file is ignored. This is enough for over 20 million keys.
ORDER_BYTES_MAX: Final = 1 << 30

_log = logging.getLogger("quorumcache.storage")


def write_order(directory: Path, order: bytes) -> None:
    """Replace the order in `directory`, unless that would take the disk's reserve. A failure is only logged."""
    draft = directory / f"{ORDER_NAME}.new"
    try:
        free, reserve = free_and_reserve(directory)
        if free >= reserve + len(order):
            draft.touch(0o600)
            draft.write_bytes(order)
            draft.replace(directory / ORDER_NAME)
    except OSError as error:
        _log.warning("%s cannot be written, so a restart may cost some hits: %s", directory / ORDER_NAME, error)
        with contextlib.suppress(OSError):
            draft.unlink()


def read_order(directory: Path) -> bytes:
    """Return the order in `directory`, or empty bytes. A failure is only logged."""
    file = directory / ORDER_NAME
    try:
        return file.read_bytes() if file.is_file() and file.stat().st_size <= ORDER_BYTES_MAX else b""
    except OSError as error:
        _log.warning("%s cannot be read, so the node learns again which keys are in use: %s", file, error)
        return b""
