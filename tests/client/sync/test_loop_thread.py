"""The thread of a blocking client ends quietly, and tells only the callers that still wait."""

import asyncio
import gc
import threading
from contextlib import suppress

import pytest

from quorumcache import Misuse
from quorumcache.client.sync.loop_thread import LoopThread


@pytest.mark.parametrize("fails_by_itself", [False, True])
def test_the_end_logs_no_error_for_a_call_that_its_caller_has_cancelled(caplog, fails_by_itself):
    began = threading.Semaphore(0)

    async def call():
        with suppress(asyncio.CancelledError):
            began.release()
            await asyncio.Event().wait()
        if fails_by_itself:
            raise OSError("the call could not clean up")
        await asyncio.Event().wait()

    async def wait():
        began.release()
        await asyncio.Event().wait()

    thread = LoopThread()
    cancelled, waiting = thread.submit(call()), thread.submit(wait())
    assert all(began.acquire(timeout=30) for _ in range(2))
    cancelled.cancel()
    thread.run(asyncio.sleep(0))
    thread.end()

    with pytest.raises(Misuse, match="closed while the call ran"):
        waiting.result(30)
    del cancelled
    gc.collect()
    assert not caplog.records
