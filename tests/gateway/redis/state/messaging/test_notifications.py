"""Messages, keyspace events and invalidations reach the clients of all gateways (docs/reference/redis-gateway.md)."""

from collections.abc import AsyncIterator
from typing import Any

import pytest
import pytest_asyncio
from redis.asyncio import Connection, Redis

from quorumcache.client import Client
from quorumcache.gateway.redis.state.messaging.follower import NamespaceFollower
from tests.support.redis_gateway import WITH_EXACT, Raw, refused, serving, words

pytestmark = pytest.mark.asyncio(loop_scope="module")
SPACES = WITH_EXACT


@pytest_asyncio.fixture(loop_scope="module")
async def far(client: Client) -> AsyncIterator[Any]:
    """A client of a second gateway."""
    async with serving(client) as other, Redis(port=other.port) as r:
        yield r


@pytest_asyncio.fixture(loop_scope="module")
async def near(client: Client) -> AsyncIterator[Any]:
    async with serving(client) as own, Redis(port=own.port) as r:
        yield r


@pytest_asyncio.fixture(loop_scope="module")
async def listener(near: Any) -> AsyncIterator[Connection]:
    """A connection to the gateway of `near`."""
    connection = Connection(port=near.get_connection_kwargs()["port"], protocol=2, socket_timeout=30)
    yield connection
    await connection.disconnect()


async def ask(connection: Connection, *command: Any) -> Any:
    await connection.send_command(*command)
    return await connection.read_response()


async def heard(connection: Connection, count: int = 1) -> list[Any]:
    return [(await connection.read_response())[-1] for _ in range(count)]


def invalidation(key: bytes) -> bytes:
    return b">2\r\n$10\r\ninvalidate\r\n" + words(key)


async def tracking(raw: Any, options: bytes = b"") -> Raw:
    connection: Raw = await raw()
    connection.writer.write(b"HELLO 3\r\nCLIENT TRACKING ON %b\r\n" % options)
    await connection.reader.readuntil(b"+OK\r\n")
    return connection


async def test_messages_cross_gateways_whole_and_in_order(listener: Connection, far: Any) -> None:
    assert await far.publish("news", "too early") == 0
    await ask(listener, "SUBSCRIBE", "news")
    messages = [b"", bytes(300_000), *(b"%d" % number for number in range(20))]
    assert [await far.publish("news", message) for message in messages] == [1] * len(messages)
    assert await heard(listener, len(messages)) == messages
    assert await far.pubsub_numsub("news") == [(b"news", 1)]
    assert await far.keys("\0*") == []
    await ask(listener, "UNSUBSCRIBE")
    assert await far.publish("news", "too late") == 0


async def test_messages_arrive_if_a_gateway_has_too_many_channels_to_announce(listener: Connection, far: Any) -> None:
    names = [b"%01000d" % number for number in range(20)]
    await listener.send_command("SUBSCRIBE", *names)
    await heard(listener, len(names))
    await far.publish(names[7], "hello")
    assert await heard(listener) == [b"hello"]


@pytest.mark.parametrize("others", [0, 20], ids=["listed", "too many to list"])
async def test_sharded_messages_cross_gateways_and_have_names_of_their_own(
    listener: Connection, far: Any, others: int
) -> None:
    await listener.send_command("SSUBSCRIBE", "room", *(b"%01000d" % number for number in range(others)))
    await heard(listener, 1 + others)
    assert await far.publish("room", "not sharded") == 0
    assert await far.spublish("room", "first") == (not others)
    await far.eval("redis.call('spublish', 'room', 'second')", 0)
    assert [await listener.read_response() for _ in range(2)] == [
        [b"smessage", b"room", message] for message in (b"first", b"second")
    ]
    assert (await far.pubsub_shardchannels(), await far.pubsub_channels()) == ([] if others else [b"room"], [])


async def test_expired_events_cover_keys_from_before_the_subscription_but_no_deleted_keys(
    listener: Connection, near: Any, far: Any
) -> None:
    await far.set("older", "v", px=2500)
    await near.config_set("notify-keyspace-events", "Ex")
    await ask(listener, "SUBSCRIBE", "__keyevent@0__:expired", "__keyevent@0__:del")
    expected = {b"brief", b"older"} if await far.exists("older") else {b"brief"}
    await far.set("deleted", "v", px=2000)
    was_deleted = await far.delete("deleted")
    await far.set("brief", "v", px=500)
    found: set[bytes] = set()
    while not expected <= found:
        found.update(await heard(listener))
    assert not (was_deleted and b"deleted" in found)


async def test_a_tracked_key_is_invalidated_by_any_writer(raw: Any, far: Any, client: Client) -> None:
    connection = await tracking(raw)
    await connection.ask(b"GET cached\r\n", b"_\r\n")
    await far.set("not read", "1")
    await far.set("cached", "1")
    await connection.ask(b"", invalidation(b"cached"))
    await connection.ask(b"GET cached\r\n", b"$1\r\n1\r\n")
    await client.namespace("exact").delete("cached")
    await connection.ask(b"", invalidation(b"cached"))


async def test_a_tracked_hash_is_invalidated_when_a_field_expires(raw: Any, far: Any) -> None:
    await far.pipeline().hset("fading", mapping={"short": 1, "long": 2}).hpexpire("fading", 600, "short").execute()
    connection = await tracking(raw)
    while await connection.line(b"HEXISTS fading short\r\n") != b":0":
        await connection.ask(b"", invalidation(b"fading"))


async def test_optin_tracks_only_the_command_after_caching_yes(raw: Any, far: Any) -> None:
    connection = await tracking(raw, b"OPTIN")
    await connection.ask(b"CLIENT CACHING YES\r\nGET chosen\r\nGET other\r\n", b"+OK\r\n_\r\n_\r\n")
    await far.set("other", "1")
    await far.set("chosen", "1")
    await connection.ask(b"", invalidation(b"chosen"))


async def test_bcast_tracking_redirects_invalidations_of_writes_and_expiry(
    listener: Connection, near: Any, far: Any
) -> None:
    number = await ask(listener, "CLIENT", "ID")
    await ask(listener, "SUBSCRIBE", "__redis__:invalidate")
    with refused("requires BCAST"):
        await near.execute_command("CLIENT", "TRACKING", "ON", "PREFIX", "user:")
    await near.client_tracking_on(number, ["user:"], bcast=True)
    await far.set("post:1", "v")
    await far.set("user:1", "v", px=500)
    assert await heard(listener, 2) == [[b"user:1"]] * 2


async def test_events_have_redis_names_and_come_once(listener: Connection, near: Any, far: Any, client: Client) -> None:
    await ask(listener, "SUBSCRIBE", "__keyspace@0__:named")
    for r in (near, far):
        await r.pipeline().incr("named").expire("named", 600).delete("named").execute()
        await r.rpush("named", "item")
        await r.lpop("named")
        assert await heard(listener, 6) == [b"incrby", b"expire", b"del", b"rpush", b"lpop", b"del"]
    await client.namespace("exact").set("named", b"by Python")
    assert await heard(listener) == [b"set"]


async def test_a_script_publishes_once_although_it_runs_again(listener: Connection, far: Any, client: Client) -> None:
    await ask(listener, "SUBSCRIBE", "news")
    await client.namespace("exact").set("undeclared", b"loaded")
    await far.eval("redis.call('publish', 'news', redis.call('get', 'undeclared') or 'missing')", 0)
    await far.publish("news", "end")
    assert await heard(listener, 2) == [b"loaded", b"end"]


async def test_the_follower_of_maps_reports_no_key_of_the_exact_namespace(client: Client, near: Any) -> None:
    maps = client.within(next(each.name for each in client.configuration.namespaces if each.type == "map"))
    async with NamespaceFollower(maps, "hash", [], print, print).watch as watch:
        await near.set("exact string", "v")
        await near.hset("exact hash", "a", "v")
        assert await watch.next(1) is None
