"""arq. Its worker ends at any error of its connection, so the connection has to try again."""

import asyncio

from arq import Worker, create_pool
from arq.connections import RedisSettings
from jobs import NAMES, URL, note
from redis import exceptions
from redis.asyncio.retry import Retry
from redis.backoff import ConstantBackoff


async def job(context, name):
    note(name)


async def main():
    settings = RedisSettings.from_dsn(URL)
    settings.retry, settings.retry_on_error = Retry(ConstantBackoff(1), 60), [exceptions.BusyLoadingError]
    pool = await create_pool(settings)
    for name in NAMES:
        await pool.enqueue_job("job", name)
    if not NAMES:
        await Worker([job], redis_pool=pool).async_run()


asyncio.run(main())
