"""A writer with few rights or low limits loses no data, and learns what it lacks."""

import asyncio
from types import SimpleNamespace

import pytest
import redis.asyncio as redis

from quorumcache import InvalidValue, PermissionDenied, SqliteStore, Unavailable, WriteBehind
from quorumcache.cli.admin import drafts
from quorumcache.core.config import RightInfo, amend
from quorumcache.gateway.redis.server import RedisGateway
from quorumcache.gateway.redis.settings import Settings
from quorumcache.ops import rewrite
from quorumcache.ops.revocation import Keeper
from quorumcache.redis_store.errors import ErrorReply
from tests.support.tenants import OWNED, PRIVATE, redis_command, tenants

VIEWS = {f"views:{number}": 7 for number in range(6)}
ALL = ("read", "write", "delete")


async def _back_up_views(site):
    """Return the command with which bob overwrites the counters of alice."""
    await asyncio.gather(*(site.alice.counter(key).add(7) for key in VIEWS))
    await site.command("backup", site.place / "backup", "-n", "counters")
    return "restore", site.place / "backup", "--overwrite", "--key", site.key("bob")


def _keep_data(site):
    return site.command(
        "admin", "keep-data", "alice", "--until-epoch", 1, "--writers-stopped", "--key", site.key("bob")
    )


@pytest.mark.parametrize(
    "limits", [{"keys_max": 6}, {"fields_max": 5}, {"bytes_max": 1500}, {"ttl_s_max": 99}], ids=str
)
async def test_a_refused_restore_deletes_no_counter(tmp_path, limits):
    async with tenants(tmp_path) as site:
        restore = await _back_up_views(site)
        await site.bob.set("elsewhere", b"")
        await site.change(amend.set_limits, "bob", limits)
        code, output = await site.command(*restore)
        assert code == 5
        assert "is unchanged" in output
        assert await site.alice.counter_values(VIEWS) == VIEWS


async def test_a_restore_that_just_fits_the_limits_can_be_repeated(tmp_path):
    async with tenants(tmp_path) as site:
        restore = await _back_up_views(site)
        await site.change(amend.set_limits, "bob", {"keys_max": 6, "fields_max": 6})
        assert await site.command(*restore) == (0, "Keys restored: 6")
        use = site.cluster.members()[0].status()["writer_uses"]["bob"]
        assert (use["keys"], use["fields"]) == (6, 6)
        await site.change(amend.set_limits, "bob", {"bytes_max": use["bytes"]})
        assert await site.command(*restore) == (0, "Keys restored: 6")


@pytest.mark.parametrize("is_restore", [True, False])
async def test_a_run_that_stops_half_way_names_its_deleted_keys(tmp_path, monkeypatch, is_restore):
    async def fail(*_, **__):
        raise Unavailable("the nodes are away")

    async with tenants(tmp_path) as site:
        restore = await _back_up_views(site)
        await site.change(amend.retire_writer, "alice")
        with monkeypatch.context() as patches:
            patches.setattr(rewrite, "write_fields", fail)
            code, output = await (site.command(*restore) if is_restore else _keep_data(site))
        deleted = [key for key, count in (await site.bob.counter_values(VIEWS)).items() if not count]
        assert code == 8
        assert deleted == [key for key in VIEWS if key in output] != []
        assert (await (site.command(*restore) if is_restore else _keep_data(site)))[0] == 0
        assert await site.bob.counter_values(VIEWS) == VIEWS


async def test_a_refused_keep_data_deletes_no_counter_and_blames_no_node(tmp_path):
    async with tenants(tmp_path) as site:
        await site.alice.counter("views").add(1001)
        await site.change(amend.retire_writer, "alice")
        await site.change(amend.set_limits, "bob", {"ttl_s_max": 86400})
        assert "ttl_s_max of 86400" in (await _keep_data(site))[1]
        assert await site.bob.counter("views").value() == 1001
        await site.change(amend.set_readers, "default", [])
        assert "the right to read all of default" in (await _keep_data(site))[1]


async def test_keep_data_does_not_make_a_write_behind_value_the_latest(tmp_path, monkeypatch):
    store = SqliteStore(tmp_path / "app.db")
    loop = asyncio.get_running_loop()

    async def write_first(*arguments, real=Keeper._sign_plain):
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(users.set("user", b"new"), loop))
        return await real(*arguments)

    monkeypatch.setattr(Keeper, "_sign_plain", write_first)
    async with tenants(tmp_path) as site:
        async with WriteBehind(site.alice, store, queue=tmp_path / "queue") as users:
            await users.set("user", b"old")
        await site.change(amend.retire_writer, "alice")
        async with WriteBehind(site.bob, store, queue=tmp_path / "queue", delay=600) as users:
            await _keep_data(site)
            assert await users.get("user") == b"new"
    await store.close()


async def test_a_terminal_is_asked_before_a_revocation_drops_keys(tmp_path, monkeypatch):
    async with tenants(tmp_path) as site:
        await site.bob.set("key", b"value")
        revoke = "admin", "revoke-writer", "bob", "--apply-with", site.admin_key
        with monkeypatch.context() as patches:
            patches.setattr(drafts, "sys", SimpleNamespace(stdin=SimpleNamespace(isatty=lambda: True)))
            patches.setattr("typer.confirm", lambda question: "Drop these keys" not in question)
            assert (await site.command(*revoke))[0] == 2
        assert await site.alice.get("key") == b"value"
        code, output = await site.command(*revoke)
        assert code == 0
        assert "delete this draft" not in output


async def test_new_rights_reach_clients_with_the_previous_cluster_file(tmp_path):
    async def write(transaction):
        transaction.set("a", b"1")
        transaction.set("b", b"2")

    async with tenants(tmp_path, exact=OWNED | PRIVATE) as site:
        reader, lister, counter, writer, watcher = (site.client("bob", namespace="exact") for _ in range(5))
        with pytest.raises(PermissionDenied, match="no right to read"):
            await reader.get("a")
        await site.change(amend.add_right, RightInfo(("bob",), "exact", ALL))
        await writer.transact(write)
        assert await reader.get("a") == b"1"
        assert sorted((await lister.scan()).keys) == ["a", "b"]
        async with watcher.watch("") as watch:
            assert await counter.incr("b") == 3
            assert (await watch.next(5)).key == "b"  # No gap, because the client has caught up before the watch.


@pytest.mark.parametrize(("exact", "reason"), [(OWNED, "prefix 'making '"), ({"ttl_s_max": 5}, "5 s")])
async def test_a_loader_without_its_lock_warns_once(tmp_path, caplog, exact, reason):
    async with tenants(tmp_path, exact=exact) as site:
        for key in "ab":
            assert await site.bob.get_or_set(key, lambda: b"v", ttl=9, lock="exact") == b"v"
    (warning,) = [text for text in caplog.messages if "without their lock" in text]
    assert reason in warning


async def test_django_caches_without_rights_in_the_exact_namespace(tmp_path):
    pytest.importorskip("django")
    from quorumcache.frameworks.clients import close_all
    from quorumcache.frameworks.django import QuorumCache

    def serve():
        cache = QuorumCache("", {"OPTIONS": {"cluster": site.place, "key": site.key("bob")}})
        try:
            assert (cache.add("other", 1), cache.incr("other"), cache.touch("other")) == (True, 2, True)
            assert (cache.delete("other"), cache.delete("other")) == (True, False)
            assert cache.get_or_set("key", lambda: 1) == cache.get_or_set("key", lambda: 2) == 1
        finally:
            close_all()

    async with tenants(tmp_path, exact=OWNED) as site:
        await asyncio.to_thread(serve)


@pytest.mark.parametrize("space", ["default", "exact"])
async def test_a_touch_of_a_large_value_names_the_rights_of_pages(tmp_path, space):
    async with tenants(tmp_path, **{space: OWNED}) as site:
        await site.change(amend.add_right, RightInfo(("bob",), space, ALL, "bob:"))
        await site.alice.namespace(space).set("bob:large", bytes(1_100_000))
        with pytest.raises(InvalidValue, match="rights to write and to delete in the whole namespace"):
            await site.bob.namespace(space).touch("bob:large", 60)


async def test_a_gateway_at_its_limit_deletes_several_keys(tmp_path):
    async with tenants(tmp_path) as site:
        await site.bob.namespace("exact").set_many({"a": bytes(900), "b": bytes(900)})
        await site.change(amend.set_limits, "bob", {"bytes_max": 2000})
        gateway = RedisGateway(site.bob, Settings(host="127.0.0.1", port=0))
        await gateway.start()
        try:
            async with redis.Redis(host="127.0.0.1", port=gateway.port) as connection:
                assert await connection.delete("a", "b") == 2
                assert await connection.exists("a", "b") == 0
        finally:
            await gateway.stop()


async def test_a_denial_names_the_tag_and_not_the_allowed_key(tmp_path):
    async with tenants(tmp_path, default=OWNED | PRIVATE) as site:
        await site.change(amend.add_right, RightInfo(("bob",), "default", ALL, "bob/"))
        with pytest.raises(PermissionDenied, match=r"the tag 'prices' needs .* no right to read"):
            await site.bob.get_or_set("bob/tea", lambda: b"5", 60, tags=["bob/all", "prices"])


async def test_a_gateway_with_ttl_s_max_says_why_a_collection_cannot_grow(tmp_path):
    async with tenants(tmp_path) as site:
        await redis_command(site.alice, "rpush", "list", "first")
        await redis_command(site.alice, "expire", "list", 30)
        await site.change(amend.set_limits, "bob", {"ttl_s_max": 60})
        assert await redis_command(site.bob, "rpush", "list", "second") == 2
        with pytest.raises(ErrorReply, match="needs pages"):
            await redis_command(site.bob, "rpush", "list", *[bytes(100)] * 100)


async def test_only_a_denial_for_a_time_to_live_mentions_it(tmp_path):
    async with tenants(tmp_path, exact=OWNED) as site:
        await redis_command(site.alice, "rpush", "list", "first")
        await redis_command(site.alice, "expire", "list", 30)
        await site.change(amend.set_limits, "bob", {"ttl_s_max": 60})
        await site.change(amend.add_right, RightInfo(("bob",), "exact", ALL, "list"))
        with pytest.raises(ErrorReply, match="no right") as raised:
            await redis_command(site.bob, "rpush", "list", *[bytes(100)] * 100)
        assert "time to live" not in str(raised.value)


async def test_the_role_admin_frees_pages_from_the_ttl_limit_of_their_writer(tmp_path):
    async with tenants(tmp_path) as site:
        await site.change(amend.set_limits, "bob", {"ttl_s_max": 5})
        await site.change(amend.add_right, RightInfo(("bob",), "exact", ("admin",)))
        exact = site.client("bob").namespace("exact")
        await exact.set("film", film := bytes(range(256)) * 5000)
        await asyncio.sleep(10)
        assert await exact.get("film") == film
