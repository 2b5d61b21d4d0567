"""A cluster that shares its maps and sets with Redis refuses calls on them, until `admin separate-maps` has run."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from importlib import import_module
from pathlib import Path

import pytest
from typer.testing import CliRunner

from quorumcache import Misuse, Unavailable
from quorumcache.cli.admin.sharing import Separation
from quorumcache.cli.app import app
from quorumcache.cli.exit_codes import EXIT_DENIED, EXIT_MISUSE, EXIT_OK, EXIT_OTHER, EXIT_UNAVAILABLE
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.core.types.base import NAME_BYTES_MAX
from quorumcache.files import epoch_ends
from quorumcache.files.founding import found_cluster
from quorumcache.ops.restore import Restorer
from quorumcache.redis_store.database import DatabaseNames
from quorumcache.redis_store.executor.store import write_records
from tests.support.redis_parties import Party
from tests.support.tenants import Tenants, redis_command, tenants

LARGE = {f"name{number}": b"%200d" % number for number in range(100)}
#: A set that 0.12.0 has moved. "leaves" has expired, "stays" lives for a century, and "plain" for ever.
EXPIRING_ROOT = bytes.fromhex(
    "c171720101000000000000000000000000000000010000000000000000000000000000000000000000000000000000000093950093c406"
    "6c6561766573c405706c61696ec405737461797393c408000001a2f6a6dc2bc400c4080000048137dc006a9090809302cf000001a2f6a6"
    "dc2bcf0000048137dc006a"
)


async def share(site: Tenants) -> None:
    """Move to an epoch such as `admin share-maps` of 0.12.0 makes."""
    await site.change(lambda last: replace(amend.successor_of(last), separate_maps=False))


@pytest.fixture
async def site(tmp_path: Path) -> AsyncIterator[Tenants]:
    """A shared cluster. "cart" has moved to Redis and has outdated fields, and "own" has only fields."""
    async with tenants(tmp_path) as site:
        await site.alice.map_("own").set("tea", b"1")
        await site.alice.map_("cart").set("outdated", b"1")
        await redis_command(site.alice, "hset", "cart", "tea", 2)
        await redis_command(site.alice, "expire", "cart", 3600)
        await redis_command(site.alice, "hset", "large", *(word for item in LARGE.items() for word in item))
        await share(site)
        yield site


async def migrate(site: Tenants, *options: object) -> tuple[int, str]:
    return await site.command(
        "admin", "separate-maps", "--apply-with", site.admin_key, "--key", site.key("alice"), *options
    )


async def check_copied(site: Tenants) -> None:
    maps = [await site.bob.map_(key).items() for key in ("own", "cart", "large")]
    assert maps == [{"tea": b"1"}, {"tea": b"2"}, LARGE]
    assert 600 < await site.bob.map_("cart").ttl() <= 3601
    assert await redis_command(site.bob, "hlen", "large") == len(LARGE)
    assert not [path.name for path in site.place.iterdir() if path.name.startswith(("shared-maps", "next"))]


async def test_each_call_on_a_shared_map_or_set_names_the_command(site: Tenants) -> None:
    client = site.client("alice")
    maps = client.namespace("maps")
    calls = [
        client.map_("own").items,
        client.map_("own").delete,
        client.map_("own").explain,
        client.map_("own").watch().__aenter__,
        lambda: client.set_("new").add("a"),
        lambda: maps.delete_prefix("c"),
        maps.clear,
        maps.scan,
        maps.mirror("").__aenter__,
        lambda: redis_command(client, "get", "k"),
        lambda: redis_command(client, "hlen", "own", names=DatabaseNames("default", "maps", "sets")),
    ]
    for call in calls:
        with pytest.raises(Misuse, match="admin separate-maps"):
            await call()
    await client.counter("hits").add(2)
    assert await client.counter("hits").value() == 2
    assert "admin separate-maps" in (await site.command("status"))[1]


async def test_the_command_changes_nothing_without_consent(site: Tenants) -> None:
    code, output = await migrate(site)
    assert code == EXIT_MISUSE
    assert "Redis clients will no longer see these maps and sets (2)" in output
    assert "Python will no longer see these hashes and sets of Redis (2)" in output
    assert site.cluster.configuration.shared_namespaces
    assert not (site.place / "next.toml").exists()
    assert (await migrate(site, "--accept-hidden"))[0] == EXIT_OK
    assert await site.bob.map_("own").items() == {"tea": b"1"}
    assert await migrate(site) == (EXIT_OK, "Maps and sets are separate already.")


async def test_it_asks_also_without_keys_of_redis_unless_there_are_no_maps(tmp_path: Path) -> None:
    async with tenants(tmp_path) as site:
        await share(site)
        assert (await migrate(site))[0] == EXIT_OK
        await site.alice.set_("shops").add("north")
        await share(site)
        code, output = await migrate(site)
        assert (code, "'shops'" in output, "--copy" in output) == (EXIT_MISUSE, True, False)


async def test_a_client_with_the_shared_cluster_file_goes_on_and_its_outbox_has_waited(site: Tenants) -> None:
    client = site.client("bob")
    outbox = client.outbox(site.place.parent / "outbox")
    await outbox.set_("shops").add("north")
    with pytest.raises(Unavailable, match="separate-maps"):
        await outbox.flush(timeout=8)  # Three refusals of another kind would make a dead letter.
    assert (await migrate(site, "--copy"))[0] == EXIT_OK
    await outbox.flush(timeout=60)
    assert (await client.set_("shops").members(), await outbox.dead_letters()) == ({"north"}, [])
    await check_copied(site)


@pytest.mark.parametrize(
    ("owner", "step"),
    [
        (Separation, "_save"),
        (epoch_ends, "keep_ended"),  # The nodes have moved, and the cluster file has not.
        (import_module("quorumcache.cli.admin.apply"), "say"),
        (Restorer, "_make_way"),
    ],
)
async def test_an_interrupted_copy_is_completed_by_the_same_command(site: Tenants, owner: object, step: str) -> None:
    real = getattr(owner, step)

    def die_after(*arguments: object) -> object:
        if not asyncio.iscoroutine(result := real(*arguments)):
            raise Unavailable("killed")
        return die_later(result)

    async def die_later(work: object) -> None:
        await work
        raise Unavailable("killed")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, step, die_after)
        assert (await migrate(site, "--copy"))[0] != EXIT_OK
    if site.cluster.configuration.separate_maps:
        assert (await migrate(site))[0] == EXIT_UNAVAILABLE
    code, output = await migrate(site, "--copy")
    assert code == EXIT_OK, output
    await check_copied(site)


async def test_a_copy_without_the_right_to_write_is_refused_before_the_change(site: Tenants) -> None:
    await site.change(amend.set_writers, "sets", ["bob"])
    assert (await migrate(site, "--copy"))[0] == EXIT_DENIED
    assert site.cluster.configuration.shared_namespaces


async def test_a_hash_that_fits_no_map_stays_with_redis_and_the_migration_ends(tmp_path: Path) -> None:
    async with tenants(tmp_path) as site:
        await redis_command(site.alice, "hset", "unfit", "x" * (NAME_BYTES_MAX + 1), 1)
        await share(site)
        code, output = await migrate(site, "--copy")
        assert (code, "only Redis clients can find 'unfit'" in output) == (EXIT_OTHER, True)
        assert await migrate(site) == (EXIT_OK, "Maps and sets are separate already.")
        assert not (site.place / "next.toml").exists()


async def test_the_members_of_a_moved_set_keep_their_expiry_times(tmp_path: Path) -> None:
    async with tenants(tmp_path) as site:
        await site.alice.exists("any")
        party = Party(site.alice)
        await write_records(party.database, [(party.database.string_slot(b"k"), EXPIRING_ROOT)])
        await share(site)
        assert (await migrate(site, "--copy"))[0] == EXIT_OK
        assert await redis_command(site.bob, "smembers", "k") == {b"stays", b"plain"}
        assert await site.bob.set_("k").members() == {"stays", "plain"}


async def test_a_backup_of_a_shared_cluster_restores_for_both_sides(site: Tenants, tmp_path: Path) -> None:
    file, key = tmp_path / "backup", ("--key", site.key("alice"))
    code, output = await site.command("backup", file, "-n", "maps")
    assert (code, "includes exact" in output) == (EXIT_OK, True)
    assert "admin separate-maps" in (await site.command("restore", file, *key))[1]
    (tmp_path / "target").mkdir()
    async with tenants(tmp_path / "target") as target:
        code, output = await target.command("restore", file, "--from", site.place, "--key", target.key("alice"))
        assert (code, "Redis clients will miss the keys of maps" in output) == (EXIT_OK, True)
        await check_copied(target)


def test_a_first_exact_namespace_does_not_make_an_old_cluster_shared() -> None:
    old = replace(found_cluster(namespaces=[NamespaceInfo("maps", "map")]).configuration, separate_maps=None)
    assert amend.successor_of(old).separate_maps is None
    assert amend.add_namespace(old, NamespaceInfo("exact", "exact")).separate_maps


async def test_the_copy_takes_the_key_in_the_environment(site: Tenants) -> None:
    words = ["admin", "separate-maps", "--cluster", str(site.place), "--apply-with", str(site.admin_key), "--copy"]
    result = await asyncio.to_thread(CliRunner().invoke, app, words, env={"QUORUMCACHE_KEY": str(site.key("alice"))})
    assert result.exit_code == EXIT_OK, result.output
    assert await site.bob.map_("cart").items() == {"tea": b"2"}
