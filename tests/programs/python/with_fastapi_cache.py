"""fastapi-cache: a response is cached until its namespace is cleared."""

import itertools
import os

from fastapi import FastAPI
from fastapi.testclient import TestClient
from fastapi_cache import FastAPICache
from fastapi_cache.backends.redis import RedisBackend
from fastapi_cache.decorator import cache
from redis.asyncio import Redis

app, counter = FastAPI(), itertools.count()
FastAPICache.init(RedisBackend(Redis.from_url(os.environ["PROGRAM_URL"])), prefix="api")


@app.get("/")
@cache(expire=600, namespace="numbers")
async def number():
    return next(counter)


@app.delete("/")
async def clear():
    await FastAPICache.clear(namespace="numbers")


with TestClient(app) as client:
    assert [client.get("/").json() for _ in range(2)] == [0, 0]
    client.delete("/")
    assert client.get("/").json() == 1
