"""§9, a client 6: no request is sent in an epoch whose namespace has another format than it was encoded for."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import aiohttp
import pytest
from redis.asyncio import Redis
from redis.exceptions import RedisError

from quorumcache import Client, Gap, Misuse, PermissionDenied, SqliteStore, SyncClient, WriteBehind
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.errors import Unavailable
from quorumcache.frameworks.clients import close_all
from quorumcache.frameworks.django import QuorumCache
from quorumcache.gateway.http import HttpGateway
from quorumcache.gateway.redis.server import RedisGateway
from quorumcache.gateway.redis.settings import Settings
from quorumcache.net.serving.http_server import free_ports
from quorumcache.redis_store.database import DatabaseNames
from quorumcache.testing import LocalCluster
from tests.support.agents import LocalAgent
from tests.support.flushing import drained
from tests.support.recreated import (
    ENCRYPTED,
    HIDDEN,
    KEYS,
    OTHERS,
    PLAIN,
    caught_up,
    change,
    received_by_nodes,
    recreate,
)
from tests.support.redis_gateway import serving

#: The first has the length of a hidden key.
NAMES = ("SECRET key".ljust(32, "."), "SECRET key")
VALUE = b"SECRET value"


@pytest.fixture
def received(monkeypatch: pytest.MonkeyPatch) -> bytearray:
    return received_by_nodes(monkeypatch)


@pytest.fixture
async def cluster(received: bytearray) -> AsyncIterator[LocalCluster]:
    async with LocalCluster(namespaces=(*OTHERS, PLAIN)) as cluster:
        yield cluster


async def client_of(cluster: LocalCluster, route: str = "nodes") -> Client:
    if route == "agent":
        return await (await LocalAgent(cluster, data_keys=KEYS).start()).worker(namespace="sessions")
    return await cluster.client(namespace="sessions", data_keys=KEYS)


@pytest.mark.parametrize("route", ["nodes", "agent"])
async def test_a_running_client_follows_each_format(cluster: LocalCluster, received: bytearray, route: str) -> None:
    client = await client_of(cluster, route)
    near = client.near()
    exact, primary = NamespaceInfo("sessions", "exact"), NamespaceInfo("sessions", mode="primary", ack=4)
    for space in (HIDDEN, PLAIN, ENCRYPTED, exact, primary, HIDDEN):
        await recreate(cluster, space, client)
        received.clear()
        fresh = await client_of(cluster)
        for name in NAMES:
            await client.set(name, VALUE)
            assert await fresh.get(name) == await near.get(name) == await near.get(name) == VALUE
            await fresh.set(name, VALUE * 2)
            async with client.scope():
                assert await client.get(name) == VALUE * 2
        assert await client.clear() == 2
        assert await fresh.get_many(NAMES) == {}
        assert (VALUE in received) == (space.encryption == "none")
        assert (b"SECRET key" in received) != space.hide_keys


@pytest.mark.parametrize("former", [PLAIN, NamespaceInfo("sessions", mode="primary", ack=4)])
async def test_the_first_call_with_an_old_cluster_file_follows(
    cluster: LocalCluster, received: bytearray, former: NamespaceInfo
) -> None:
    await recreate(cluster, former)
    old = cluster.signed
    await recreate(cluster, HIDDEN)
    name = NAMES[0]

    async def deferred(client: Client) -> None:
        async with client.scope():
            await client.set(name, VALUE)

    async def explained(client: Client) -> object:
        return (await client.explain(name)).value

    async def audited_write(client: Client) -> str:
        return type(await client.write(name, VALUE)).__name__

    async def audited_read(client: Client) -> bytes:
        return client.data_of(name, await client.read(name))

    calls: list[tuple[Any, object]] = [
        (lambda client: client.set(name, VALUE), None),
        (lambda client: client.get(name), VALUE),
        (lambda client: client.delete(name), None),
        (lambda client: client.exists(name), False),
        (lambda client: client.set_many({name: VALUE}), None),
        (lambda client: client.get_many([name]), {name: VALUE}),
        (lambda client: client.delete_many([name]), None),
        (lambda client: client.get_or_set(name, lambda: VALUE, 60), VALUE),
        (deferred, None),
        (lambda client: client.get_or_set(name, lambda: b"loaded", 60), VALUE),
        (lambda client: client.touch(name, 60), True),
        (lambda client: client.near().get(name), VALUE),
        (audited_write, "Written"),
        (audited_read, VALUE),
    ]
    if former is PLAIN:  # Mode primary has none of these.
        calls += [(lambda client: client.invalidate_tags(name), None)]
        calls += [(explained, VALUE), (lambda client: client.set(name, VALUE * 200_000), None)]
    for call, result in calls:
        client = Client(old, key=cluster.writers["default"], namespace="sessions", data_keys=KEYS)
        try:
            assert await call(client) == result
        finally:
            await client.close()
    assert b"SECRET" not in received


@pytest.mark.parametrize("route", ["nodes", "agent"])
async def test_a_blocking_client_follows(cluster: LocalCluster, received: bytearray, route: str) -> None:
    options: dict[str, Any] = {"cluster": cluster.signed, "key": cluster.writers["default"], "data_keys": KEYS}
    agent = await LocalAgent(cluster, data_keys=KEYS).start()
    if route == "agent":
        options = {"agent": agent.path}
    client = await asyncio.to_thread(SyncClient, namespace="sessions", **options)
    try:
        while not client._dispatcher.keeper.calls_count:
            await asyncio.to_thread(client.set, "before", b"")
        await recreate(cluster, HIDDEN, client if route == "nodes" else agent.client)
        await asyncio.to_thread(client.set, NAMES[0], VALUE)
        assert await asyncio.to_thread(client.get, NAMES[0]) == await (await client_of(cluster)).get(NAMES[0]) == VALUE
    finally:
        await asyncio.to_thread(client.close)
    assert b"SECRET" not in received


async def test_a_blocking_worker_outlasts_the_removal_of_hidden_keys(cluster: LocalCluster) -> None:
    await recreate(cluster, HIDDEN)
    agent = await LocalAgent(cluster, data_keys=KEYS).start()
    client = await asyncio.to_thread(SyncClient, agent=agent.path, namespace="sessions")
    try:
        await asyncio.to_thread(client.set, "key", VALUE)
        await change(cluster, amend.remove_namespace(cluster.configuration, "sessions"))
        await caught_up(cluster, agent.client)
        for _ in range(3):
            with pytest.raises(PermissionDenied, match="no namespace 'sessions'"):
                await asyncio.to_thread(client.get, "key")
        await change(cluster, amend.add_namespace(cluster.configuration, HIDDEN))
        await caught_up(cluster, agent.client)
        await asyncio.to_thread(client.set, "key", VALUE)
        assert await asyncio.to_thread(client.get, "key") == VALUE
    finally:
        await asyncio.to_thread(client.close)


async def test_a_blocking_worker_goes_on_once_its_agent_has_the_data_keys(cluster: LocalCluster) -> None:
    agent = await LocalAgent(cluster).start()
    client = await asyncio.to_thread(SyncClient, agent=agent.path, namespace="sessions")
    try:
        await asyncio.to_thread(client.set, "key", VALUE)
        await recreate(cluster, HIDDEN, agent.client)
        for _ in range(2):
            with pytest.raises(Misuse, match=r"data.keys"):
                await asyncio.to_thread(client.set, "key", VALUE)
        await agent.stop()
        agent.options["data_keys"] = KEYS
        await agent.start()
        await asyncio.to_thread(client.set, "key", VALUE)
        assert await asyncio.to_thread(client.get, "key") == VALUE
    finally:
        await asyncio.to_thread(client.close)


async def test_djangos_first_has_key_with_an_old_cluster_file_follows(cluster: LocalCluster) -> None:
    def cache_of(signed: object) -> QuorumCache:
        options = {"cluster": signed, "key": cluster.writers["default"], "namespace": "sessions", "data_keys": KEYS}
        return QuorumCache("", {"OPTIONS": options})

    def work(old: object) -> None:
        cache_of(cluster.signed).set("key", VALUE)
        assert cache_of(old).has_key("key")

    old = cluster.signed
    await recreate(cluster, HIDDEN)
    try:
        await asyncio.to_thread(work, old)
    finally:
        await asyncio.to_thread(close_all)


async def test_without_data_keys_each_call_names_the_cause(cluster: LocalCluster, received: bytearray) -> None:
    client = await cluster.client(namespace="sessions")
    await recreate(cluster, ENCRYPTED, client)
    for _ in range(2):
        with pytest.raises(Misuse, match="clients encrypt the values of the namespace 'sessions'"):
            await client.set("key", VALUE)
    await client.namespace("default").set("key", b"other")
    assert await client.namespace("default").get("key") == b"other"
    assert VALUE not in received


@pytest.mark.parametrize("route", ["nodes", "agent"])
async def test_a_loader_that_outlasts_the_change_sends_no_key(
    cluster: LocalCluster, received: bytearray, route: str
) -> None:
    client = await client_of(cluster, route)

    async def load() -> bytes:
        await recreate(cluster, HIDDEN, client)
        received.clear()
        await client.get("another key")
        return VALUE

    assert await client.get_or_set(NAMES[0], load, 60) == VALUE
    assert b"SECRET" not in received


async def test_writes_in_flight_are_not_moved_to_the_next_format(cluster: LocalCluster) -> None:
    """One epoch can change a format, if it empties the cache."""
    client = await client_of(cluster)
    before = cluster.configuration
    after = amend.successor_of(before, namespaces=(*before.namespaces[:-1], ENCRYPTED), oldest_epoch=before.epoch + 1)
    changing = asyncio.create_task(change(cluster, after))

    async def write(name: str) -> None:
        while client.configuration.epoch == before.epoch:
            await client.set(name, VALUE)

    await asyncio.gather(changing, *map(write, NAMES))
    assert set((await (await client_of(cluster)).get_many(NAMES)).values()) == {VALUE}


async def test_a_client_that_is_cut_off_does_not_vouch_that_a_namespace_is_still_removed() -> None:
    async with LocalCluster(namespaces=(*OTHERS, PLAIN), op_time=1) as cluster:
        client = await client_of(cluster)
        await change(cluster, amend.remove_namespace(cluster.configuration, "sessions"))
        assert await client.get("key", strict=True) is None
        for node in (0, 1):
            await cluster.kill(node)
        with pytest.raises(Unavailable, match="was removed, and too few nodes answered"):
            await client.get("key", strict=True)


async def test_a_removed_namespace_gets_no_request_and_may_come_back_as_it_was(
    cluster: LocalCluster, received: bytearray
) -> None:
    client = await client_of(cluster)
    await change(cluster, amend.remove_namespace(cluster.configuration, "sessions"))
    assert await client.get("first") is None
    assert await client.get(NAMES[0]) is None
    with pytest.raises(PermissionDenied, match="no such namespace: 'sessions'"):
        await client.set(NAMES[0], VALUE)
    assert b"SECRET" not in received
    await change(cluster, amend.add_namespace(cluster.configuration, PLAIN))
    assert not await client.touch("key", 5)
    await client.set("key", b"value")
    assert await client.get("key") == b"value"


async def test_a_read_that_ends_just_before_the_change_gives_no_ciphertext(cluster: LocalCluster) -> None:
    await recreate(cluster, ENCRYPTED)
    client = await client_of(cluster)
    await client.set("key", VALUE)
    found = await client._operations.read(slot := client._operations.slot("key"))
    await recreate(cluster, PLAIN, client)
    await client.get("key")
    assert client._operations.decode((slot, found)) == VALUE


async def test_the_watch_of_a_key_follows_and_a_mirror_ends(cluster: LocalCluster, received: bytearray) -> None:
    client = await client_of(cluster)
    async with client.watch(key=NAMES[0], values=True) as watch, client.mirror("SECRET") as mirror:
        before = cluster.configuration
        await change(
            cluster,
            amend.successor_of(before, namespaces=(*before.namespaces[:-1], HIDDEN), oldest_epoch=before.epoch + 1),
        )
        assert isinstance(await watch.next(10), Gap)
        received.clear()
        await client.set(NAMES[0], VALUE)
        event = await watch.next(10)
        assert (event.key, event.value) == (NAMES[0], VALUE)

        async def read_mirror() -> None:
            while not mirror.get(NAMES[0]):  # noqa: ASYNC110 - no event
                await asyncio.sleep(0.01)

        with pytest.raises(Misuse, match="hide the keys"):
            await asyncio.wait_for(read_mirror(), 10)
    assert b"SECRET" not in received


async def test_a_handle_refuses_a_namespace_of_another_type(cluster: LocalCluster) -> None:
    client = await cluster.client(namespace="maps")
    handle = client.map_("key")
    await recreate(cluster, NamespaceInfo("maps", "set"), client)
    await client.namespace("default").get("key")
    with pytest.raises(Misuse, match="now has keys of type set"):
        await handle.set("field", b"value")
    await client.set_("key").add(b"member")
    assert await client.set_("key").members() == {"member"}


async def test_an_outbox_delivers_nothing_to_a_namespace_of_another_type(
    cluster: LocalCluster, received: bytearray, tmp_path: Path
) -> None:
    client = Client(cluster.signed, key=cluster.writers["default"])
    try:
        await recreate(cluster, NamespaceInfo("maps", encryption="client", hide_keys=True))
        outbox = client.outbox(tmp_path)
        await outbox.map_(NAMES[0]).set("field", VALUE)
        await drained(outbox, 10)
        assert len(await outbox.dead_letters()) == 1
    finally:
        await client.close()
    assert b"SECRET" not in received


async def test_write_behind_follows(cluster: LocalCluster, received: bytearray, tmp_path: Path) -> None:
    client = await client_of(cluster)
    store = SqliteStore(tmp_path / "app.db")
    async with WriteBehind(client, store, queue=tmp_path / "queue.db") as users:
        await users.set("before", b"")
        await users.flush()
        await recreate(cluster, HIDDEN, client)
        await users.set(NAMES[0], VALUE)
        await users.flush()
        assert await users.get(NAMES[0]) == await client.get(NAMES[0]) == VALUE
    await store.close()
    assert b"SECRET" not in received


async def test_a_gateway_does_not_look_for_keys_among_maps_once_they_are_hidden(
    cluster: LocalCluster, received: bytearray
) -> None:
    client = await client_of(cluster)
    databases = {0: DatabaseNames("sessions", "maps", "sets")}
    async with serving(client, databases=databases) as gateway, Redis(port=gateway.port, protocol=2) as redis:
        await recreate(cluster, HIDDEN, client)
        for command in ("GET", "EXISTS", "HGETALL", "DEL"):
            with pytest.raises(RedisError, match="hides its keys"):
                await redis.execute_command(command, NAMES[0])
    assert b"SECRET" not in received


async def test_both_gateways_follow(cluster: LocalCluster, received: bytearray) -> None:
    clients = [await client_of(cluster) for _ in range(2)]
    (port,) = free_ports(1)
    http = HttpGateway(clients[0], host="127.0.0.1", port=0)
    gateway = RedisGateway(clients[1], Settings(port=port, databases={0: DatabaseNames("sessions")}))
    await http.start()
    await gateway.start()
    try:
        async with Redis(host="127.0.0.1", port=port, protocol=2) as redis, aiohttp.ClientSession() as session:
            for space in (HIDDEN, PLAIN):
                await recreate(cluster, space, *clients)
                received.clear()
                for name in NAMES:
                    async with session.put(f"http://127.0.0.1:{http.port}/v1/sessions/{name}", data=VALUE) as answer:
                        assert answer.ok
                    assert await redis.get(name) == await redis.get(name) == VALUE
                assert (b"SECRET" in received) == (space is PLAIN)
            await recreate(cluster, NamespaceInfo("sessions", "exact"), *clients)
            await clients[1].get("key")
            assert gateway.why_outdated == "the namespace sessions now has keys of type exact"
    finally:
        await gateway.stop()
        await http.stop()
