"""Runs in a guest: `halt.py PID MOMENT` stops the node with SIGSTOP at that moment, and then ends."""

import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

DATABASE = Path("/var/lib/quorumcache/data-n0/entries.sqlite")
RECORD = Path("/var/lib/quorumcache/keys/node-n0.seals")
#: SQLite locks this byte of the log's index during a checkpoint: WAL_CKPT_LOCK in its wal.c.
CHECKPOINT_LOCK = 121


def is_in_checkpoint() -> bool:
    locks = [line.split() for line in Path("/proc/locks").read_text().splitlines()]
    index = f":{Path(f'{DATABASE}-shm').stat().st_ino}"
    held = (
        range(int(x[-2]), int(x[-1]) + 1) for x in locks if x[-3].endswith(index) and x[1:4:2] == ["POSIX", "WRITE"]
    )
    return any(CHECKPOINT_LOCK in each for each in held)


def count(suffix: str) -> int:
    return sum(name.endswith(suffix) for name in os.listdir(RECORD))


def halt(node: int, sign: Callable[[], int], is_hit: Callable[[], bool]) -> None:
    """Stop `node` whenever `sign` changes. Leave it stopped if `is_hit` holds then."""
    last = sign()
    print("waiting", flush=True)
    while True:
        while sign() == last:
            time.sleep(0.005)
        os.kill(node, signal.SIGSTOP)
        while not all("T (stopped)" in x.read_text() for x in Path(f"/proc/{node}/task").glob("*/status")):
            time.sleep(0.005)
        if is_hit():
            return
        last = sign()
        os.kill(node, signal.SIGCONT)


def main(node: int, moment: str) -> None:
    os.sched_setscheduler(0, os.SCHED_FIFO, os.sched_param(1))
    if moment.startswith("epoch"):
        # A change of epoch adds these files, in this order: .toml, .seals, .serves.
        suffix = {"epoch-sealed": ".toml", "epoch-begun": ".seals"}[moment]
        lead = count(suffix) - count(".serves")
        halt(node, lambda: count(suffix), lambda: count(suffix) - count(".serves") > lead)
    else:
        halt(node, lambda: DATABASE.stat().st_mtime_ns, is_in_checkpoint)
    if moment == "checkpoint-flushed":  # The kernel may write the half-changed file at any time.
        with DATABASE.open("rb") as file:
            os.fdatasync(file)


if __name__ == "__main__":
    main(int(sys.argv[1]), sys.argv[2])
