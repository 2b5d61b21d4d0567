"""arq: jobs with results, a delay and a unique id."""

import asyncio
import os

from arq import Worker, create_pool
from arq.connections import RedisSettings


async def square(context, number):
    return number * number


async def main():
    pool = await create_pool(RedisSettings.from_dsn(os.environ["PROGRAM_URL"]))
    jobs = [await pool.enqueue_job("square", n, _job_id=f"job{n}", _defer_by=n / 5) for n in range(5)]
    assert await pool.enqueue_job("square", 9, _job_id="job0") is None
    worker = Worker([square], redis_pool=pool, burst=True)
    assert await worker.run_check() == 5
    assert [await job.result() for job in jobs] == [0, 1, 4, 9, 16]
    await worker.close()


asyncio.run(main())
