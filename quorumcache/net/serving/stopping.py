"""The times of an orderly stop, which are the same for all servers (docs/reference/servers.md).

A server's `drain` takes no new work, and waits until all begun work is answered. Its `stop` then ends everything.
"""

import asyncio
from collections.abc import Callable
from typing import Final

#: Requests that had arrived before the stop may still begin for this long. Lua scripts are ended after it.
BEGIN_S_MAX: Final = 3.0
#: `drain` waits this long. A command that began at `BEGIN_S_MAX` has reached its own time limit by then.
DRAIN_S_MAX: Final = 20.0
#: The process exits at the latest this long after the signal. The files in deploy/ allow 30 s.
STOP_S_MAX: Final = 25.0
_LOOK_S: Final = 0.02


async def drained(open_count: Callable[[], int], wait_s_max: float | None = None) -> int:
    """Wait until `open_count()` is 0, for `wait_s_max` or `DRAIN_S_MAX` at most. Return its last result."""
    loop = asyncio.get_running_loop()
    end_s = loop.time() + min(wait_s_max or DRAIN_S_MAX, DRAIN_S_MAX)
    while (count := open_count()) and loop.time() < end_s:  # noqa: ASYNC110 - an event would cost each request time
        await asyncio.sleep(_LOOK_S)
    return count
