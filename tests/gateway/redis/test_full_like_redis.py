"""A full gateway runs the commands that a full Redis runs, with the same replies, and refuses those that add data."""

import asyncio
from typing import Any

import pytest
from redis.asyncio import Redis
from redis.exceptions import OutOfMemoryError

from tests.gateway.redis.test_full import JOBS, filled_after
from tests.support.real_redis import SERVER, real_redis

pytestmark = [pytest.mark.slow, pytest.mark.skipif(not SERVER, reason="needs redis-server")]

JOB = [job.decode() for job in JOBS]
LARGE = "x" * 5000
RUN = f"""
    LPOP list; RPOP list 2; BLPOP list 1; BRPOP list 1; LMPOP 1 list LEFT; BLMPOP 1 1 list RIGHT; LREM list 1 {JOB[30]};
    LTRIM list 1 -2; HDEL hash 7; SREM set {JOB[7]}; SMOVE set other {JOB[8]}; ZREM zset {JOB[30]}; ZPOPMIN zset;
    ZPOPMAX zset; BZPOPMIN zset 1; BZPOPMAX zset 1; ZMPOP 1 zset MIN; ZREMRANGEBYRANK zset 0 1;
    ZREMRANGEBYSCORE zset 20 22; XREADGROUP GROUP workers one COUNT 3 STREAMS stream >; XACK stream workers 1-0;
    XCLAIM stream workers two 0 2-0; XAUTOCLAIM stream workers three 0 0; XDEL stream 1-0; XTRIM stream MAXLEN 50;
    XGROUP DELCONSUMER stream workers three; XGROUP SETID stream workers 0; XGROUP DESTROY stream workers;
    EXPIRE list 1000; PERSIST list; GETEX a EX 1000; RENAME a renamed; GETDEL b; DEL c renamed; UNLINK hash;
    EVAL return(redis.call('lpop',KEYS[1])) 1 list
"""
REFUSED = f"SET new {LARGE}; APPEND d {LARGE}; RPUSH list {LARGE}; SADD set {LARGE}; XADD stream * body {LARGE}"


def commands_in(text: str) -> list[list[str]]:
    return [each.split() for each in text.split(";")]


async def prepare(r: Any) -> None:
    await r.rpush("list", *JOBS)
    await r.hset("hash", mapping=dict(enumerate(JOBS)))
    await r.sadd("set", *JOBS)
    await r.zadd("zset", {job: number for number, job in enumerate(JOBS)})
    for number, job in enumerate(JOBS, 1):
        await r.xadd("stream", {"body": job}, id=f"{number}-0")
    await r.xgroup_create("stream", "workers", "0")
    await r.mset(dict.fromkeys("abcd", "value"))


async def test_a_full_gateway_runs_and_refuses_the_same_commands_as_redis() -> None:
    with real_redis() as path:
        async with Redis(unix_socket_path=path) as real, filled_after(prepare, bytes_max=8 << 20) as r:
            await prepare(real)
            await real.config_set("maxmemory", 1)
            for command in commands_in(REFUSED):
                errors = await asyncio.gather(*(x.execute_command(*command) for x in (real, r)), return_exceptions=True)
                assert [type(each) for each in errors] == [OutOfMemoryError] * 2, command[0]
            for command in commands_in(RUN):
                assert await r.execute_command(*command) == await real.execute_command(*command), command[0]
