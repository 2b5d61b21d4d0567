"""Each call through each interface, on each kind of stored value."""

import time

import pytest
from redis.exceptions import ResponseError

from quorumcache.core.model import PUT
from quorumcache.driver.values.envelope import DELETED, wrap
from tests.interfaces.cluster import SPACES, SharedCluster, interfaces_for
from tests.interfaces.model import LONG_S, STALE_S, Key

KINDS = ("value", "loaded", "stale", "persisted", "deleting", "large", "list")
ROWS = [
    pytest.param(space, kind, marks=[pytest.mark.thorough] if kind == "large" else [])
    for space in SPACES
    for kind in KINDS
    if (space, kind) != ("default", "list")
]
READS = [("get",), ("exists",), ("ttl",), ("listed",)]
CHANGES = [("touch", 2 * LONG_S), ("incr",), ("append",), ("update",), ("delete",)]


async def make(shared: SharedCluster, space: str, kind: str) -> tuple[str, Key]:
    name, key, operations = shared.new_name(), Key(time.monotonic()), shared.client.namespace(space)._operations
    if kind in ("value", "large"):
        await shared.call(space, name, key, "client", "set", b"7" * (1 if kind == "value" else 2**20 + 1), LONG_S)
    elif kind == "loaded":
        await shared.call(space, name, key, "client", "load", b"7", LONG_S)
    elif kind == "list":
        await shared.call(space, name, key, "redis", "push")
    else:
        stored = DELETED if kind == "deleting" else wrap(b"7", 0, operations.cluster_us() - 10**7)
        await operations.write(operations.slot(name), PUT, stored, operations.expiry(STALE_S) if kind == "stale" else 0)
        if kind != "deleting":
            key.value, key.end_s, key.stale_s = b"7", key.now_s - 10, STALE_S
    return name, key


@pytest.mark.parametrize(("space", "kind"), ROWS)
def test_all_interfaces_agree_with_the_model(shared: SharedCluster, space: str, kind: str) -> None:
    # The model has no limit of digits, and no entry for a waiting delete.
    unknown = {"large": "incr", "deleting": "listed"}.get(kind)

    async def check() -> None:
        unchanged = await make(shared, space, kind)
        for call in READS + CHANGES:
            for interface in interfaces_for(call[0], space) if call[0] != unknown else ():
                if (space, kind, interface, call[0]) == ("default", "large", "redis", "get"):
                    with pytest.raises(ResponseError):  # Only exact databases read pages.
                        await shared.redis[space].get(unchanged[0])
                    continue
                place = unchanged if call in READS else await make(shared, space, kind)
                await shared.call(space, *place, interface, *call)
                if call in CHANGES:
                    await shared.call(space, *place, "client", "ttl")
                    await shared.call(space, *place, "client", "load", None, LONG_S)

    shared.run(check())


def test_a_watch_with_values_outlives_a_redis_collection(shared: SharedCluster) -> None:
    async def check() -> None:
        async with shared.client.namespace("exact").watch("jobs", values=True) as watch:
            await shared.redis["exact"].rpush("jobs", "one")
            assert (await anext(watch)).value is None

    shared.run(check())


def test_redis_reports_the_expiry_of_a_value_that_stays_for_its_loader(shared: SharedCluster) -> None:
    async def check() -> None:
        redis = shared.redis["exact"]
        await redis.config_set("notify-keyspace-events", "Kx")
        async with redis.pubsub() as events:
            await events.subscribe("__keyspace@0__:menu")
            await events.get_message(timeout=30)
            await shared.pass_time(2)
            await shared.client.namespace("exact").get_or_set("menu", lambda: b"tea", 3, stale=STALE_S)
            assert (await events.get_message(timeout=30))["data"] == b"expired"

    shared.run(check())
