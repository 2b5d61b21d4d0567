"""Logs the progress of a node that takes long to recover, or to catch up after it was away."""

import logging
import time
from typing import Final

from quorumcache.core.node.lifecycle import Lifecycle
from quorumcache.node.job_tasks import JobTasks

LOG_EVERY_S: Final = 10.0
#: Fewer bytes are no progress, because comparisons that find nothing take some too.
PROGRESS_BYTES: Final = 256 << 10

_log: Final = logging.getLogger("quorumcache.node")


class CatchUpLog:
    """The log of the node `name`, whose `tasks` fetch its entries."""

    def __init__(self, name: str, lifecycle: Lifecycle, tasks: JobTasks) -> None:
        self._name = name
        self._lifecycle = lifecycle
        self._tasks = tasks
        self._looked_s = self._since_s = time.monotonic()
        self._since_bytes = 0

    def tick(self) -> None:
        """Write a line if one is due."""
        now_s = time.monotonic()
        if now_s < self._looked_s + LOG_EVERY_S:
            return
        self._looked_s = now_s
        slots = self._lifecycle.membership.node.slots
        repair = self._lifecycle.anti_entropy
        lagging_count = 0 if repair is None else repair.lagging_count
        left_count = sum(shard.recovering for shard in slots.shards) or lagging_count
        fetched_bytes = self._tasks.received_bytes - self._since_bytes
        if left_count:
            if fetched_bytes < PROGRESS_BYTES:
                return
            _log.info(
                "%s is catching up: it fetched %.1f MB in the last %.0f s, holds %d entries, and has %d shards left",
                self._name,
                fetched_bytes / 1e6,
                now_s - self._since_s,
                len(slots.current),
                left_count,
                extra={"event": "catching_up"},
            )
        self._since_s = now_s
        self._since_bytes += fetched_bytes
