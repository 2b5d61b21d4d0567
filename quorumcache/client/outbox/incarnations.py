"""Keeps two copies of an outbox file, as on cloned disks, from overwriting each other's increments of a counter.

An outbox is a file that stores a client's changes until the cluster has confirmed them. A counter's value is the sum of
its *fields*, one for each writer. An outbox writes the running total of its increments into its field. If two copies of
the file used the same field, each would overwrite the other's total.

So the file takes another random name after a reboot, or if it is opened on another machine or device. Its time under
one name is an *incarnation*, and each incarnation has its own field (docs/internals/outbox.md).
"""

import os
import socket
import time
import uuid
from pathlib import Path
from typing import Final

from quorumcache.client.outbox.changes import Totals, digest_of

#: A field takes the adds of one period, and its lease lasts for two more.
PERIOD_S: Final = 15 * 86_400
#: After so many incarnations with adds in one period, another mount begins no further one. That bounds their fields.
INCARNATIONS_MAX: Final = 256
_SALT_BYTES: Final = 3


def mount_of(path: str) -> str:
    """Return a text that differs for two clones of a disk which are mounted at the same time."""
    try:
        system = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except FileNotFoundError, PermissionError:
        system = f"{socket.gethostname()} {uuid.getnode()}"
    return f"{system} {os.stat(path).st_dev}"


def fresh_bytes() -> bytes:
    """Return 16 bytes that differ even for clones of a machine whose kernels have the same random state."""
    return digest_of(os.urandom(16), time.time_ns())


def salted(amount: int) -> Totals:
    """Return random totals whose difference is `amount`. Equal sums of such totals stand for the same adds."""
    salt = int.from_bytes(fresh_bytes()[:_SALT_BYTES])
    return salt + max(amount, 0), salt + max(-amount, 0)


def lease_end_for(since_s: float, now_us: int) -> int:
    """Return the end of a lease for adds that wait since `since_s`. At least one period of it is left.

    For at least one period, the result does not depend on `now_us`. So clones choose the same field.
    """
    period_us = PERIOD_S * 1_000_000
    accepted = int(since_s * 1e6) // period_us
    present = now_us // period_us
    return ((accepted if abs(present - accepted) <= 1 else present) + 3) * period_us
