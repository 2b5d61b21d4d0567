"""A Redis gateway fits its writes to a slow link (§14b, rule 14). All times are virtual."""

import asyncio

from redis.asyncio import Redis

from tests.support.redis_gateway import serving
from tests.support.slow_links import Wire, far_client, values_of


async def test_sets_of_many_connections_do_not_miss_op_time_together() -> None:
    """One value needs 0.3 s, and all need longer than op_time."""
    values = values_of(20, 100_000)
    async with (
        far_client([Wire(10)] * 4) as client,
        serving(client) as gateway,
        Redis(host="127.0.0.1", port=gateway.port, socket_timeout=None) as redis,
    ):
        writes = [redis.set(key, value) for key, value in values.items()]
        assert await asyncio.gather(*writes, return_exceptions=True) == [True] * len(values)
        assert await redis.mget(list(values)) == list(values.values())
