"""An error reply keeps nothing of its command, although a gateway seldom collects garbage."""

import contextlib
import gc
import tracemalloc

import pytest
from redis.exceptions import ResponseError

from quorumcache.testing import LocalCluster
from tests.support.backups import redis_over

VALUE = bytes(200_000)


@pytest.mark.parametrize(
    "commands",
    [
        [("APPEND", "list", VALUE)],
        [("SET", "k", VALUE, "NONSENSE")],
        [("NONSENSE", VALUE)],
        [("CONFIG", "SET", "nonsense", VALUE)],
        [("BLMOVE", "list", "other", "LEFT", VALUE, 1)],
        [("MULTI",), ("APPEND", "list", VALUE), ("EXEC",)],
        [("EVAL", "return redis.call('append', KEYS[1], ARGV[1])", 1, "list", VALUE)],
    ],
    ids=lambda commands: commands[0][0],
)
async def test_an_error_reply_keeps_no_arguments(commands: list[tuple[object, ...]]) -> None:
    async with LocalCluster(f=0, tls=False) as cluster, redis_over(await cluster.client()) as redis:
        await redis.rpush("list", "item")
        link = await redis.connection_pool.get_connection()
        gc.disable()
        tracemalloc.start()
        try:
            for words in commands * 20:
                await link.send_command(*words)
                with contextlib.suppress(ResponseError):
                    await link.read_response()
            assert tracemalloc.get_traced_memory()[0] < 10 * len(VALUE)
        finally:
            tracemalloc.stop()
            gc.enable()
