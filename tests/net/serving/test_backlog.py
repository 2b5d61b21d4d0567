"""Sessions that wait for a time slice get signs of life, and the node knows how long they wait."""

import asyncio

from quorumcache.net.serving.backlog import Backlog


class Session:
    def __init__(self, *, reads: bool) -> None:
        self.reads, self.pongs_count = reads, 0

    async def pong(self, data: bytes) -> None:
        self.pongs_count += 1
        if not self.reads:
            await asyncio.Event().wait()


async def test_a_client_that_reads_nothing_blocks_no_other_pong() -> None:
    backlog, deaf, waiting = Backlog(), Session(reads=False), Session(reads=True)
    backlog.since_s = dict.fromkeys([deaf, waiting], asyncio.get_running_loop().time())
    running = asyncio.create_task(backlog.run())
    await asyncio.sleep(3)
    running.cancel()
    await asyncio.wait([running])
    assert deaf.pongs_count == 1
    assert waiting.pongs_count >= 4
    assert backlog.delay_s > 1


def test_one_pause_is_no_overload_but_a_lagging_loop_is() -> None:
    backlog = Backlog()
    backlog.look(0.0, 60.0)
    assert backlog.delay_s == 0
    for _ in range(7):
        backlog.look(60.0, 60.5)
    assert backlog.delay_s == 0.5
