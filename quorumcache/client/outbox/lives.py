"""The lives of an outbox. Only one disk accepts the adds of a life, and each life has its own fields in a counter."""

from __future__ import annotations

import os
import socket
import uuid
from pathlib import Path
from typing import Final

#: A field takes the adds of one period, and its lease lasts for two more.
PERIOD_S: Final = 15 * 86_400
#: After so many lives with adds in one period, opening the file in the same home begins no further one.
LIVES_IN_HOME_MAX: Final = 16
#: After so many, the first adds of each life have a brief period, so that their fields do not pile up.
LASTING_LIVES_MAX: Final = 256
BRIEF_PERIOD_S: Final = 3600


def home_of(path: str) -> str:
    """Return a text that differs for two clones of a disk which are mounted at the same time."""
    try:
        system = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except (FileNotFoundError, PermissionError):
        system = f"{socket.gethostname()} {uuid.getnode()}"
    return f"{system} {os.stat(path).st_dev}"


def lease_end_for(since_s: float, brief_until_s: float, now_us: int) -> int:
    """Return the end of a lease for adds that wait since `since_s`. At least one period of it is left.

    For at least one period, the result does not depend on `now_us`. So clones choose the same field.
    """
    period_us = (BRIEF_PERIOD_S if since_s < brief_until_s else PERIOD_S) * 1_000_000
    accepted, present = int(since_s * 1e6) // period_us, now_us // period_us
    return ((accepted if abs(present - accepted) <= 1 else present) + 3) * period_us
