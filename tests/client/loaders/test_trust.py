"""With `trust`, a caller gets only the results that the named writers have computed for its key."""

import asyncio
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from quorumcache import Client, Misuse, check_proof
from quorumcache.client.large_values.layout import layout_of
from quorumcache.client.loaders.trust import origin_of
from quorumcache.core.client.exact.draft import Replacement, Swap
from quorumcache.core.client.outcome import Found
from quorumcache.core.client.transaction.marks import version_of
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.core.model import PUT, SALT_BYTES
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.driver.values import envelope
from quorumcache.testing import LocalCluster
from quorumcache.wire.keys import SigningKey
from tests.support.backups import options_for, run_beside
from tests.support.changing_cluster import live
from tests.support.slow_rows import Row, calmly

LARGE = 1_200_000
both_types = pytest.mark.parametrize("space", ["default", "exact"])


async def result(client: Client, own: bytes, key: str = "k", **options: Any) -> bytes:
    """Return the first bytes of the result. Its loader would return `own`."""
    options = {"trust": ["default"], "cache_timeout": 60} | options
    found = await client.get_or_set(key, lambda: own, **options)
    operations = operations_of(client)
    if (call := operations.engine.loads.running(operations.slot(key))) is not None:  # A slow store ends after its call.
        await asyncio.wait([call.task])
    return found[:4]


async def forge(forger: Client, claimed: Client, size: int, key: str = "k") -> None:
    """Store a value that names the writer of `claimed` as its origin."""
    operations = operations_of(forger)
    slot = operations.slot(key)
    await operations.write_value(slot, PUT, origin_of(claimed.writer, slot) + envelope.wrap(b"fake" * size, 1, 0), 0)


async def replace_last_page(forger: Client, content: bytes | None = None) -> None:
    operations = operations_of(forger)
    root = await operations.read(slot := operations.slot("k"))
    page = layout_of(slot, root.salted[SALT_BYTES:]).pages[-1]
    old = (await operations.read(page)).salted[SALT_BYTES:]
    await operations.write(page, PUT, old[:-1] + b"!" if content is None else content, 0)


async def renew_root(forger: Client) -> None:
    """Store an exact root again under its author's name, as the end of an aborted transaction does."""
    operations = operations_of(forger)
    root = await operations.read(slot := operations.slot("k"))
    salt, value = root.salted[:SALT_BYTES], root.salted[SALT_BYTES:]
    same = Replacement(PUT, value, 0, salt, versions=(version_of(root.header),))
    await operations.compare_and_set(slot, Swap(root.header, same))


@pytest.fixture
async def team() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(writers=["default", "eve"]) as cluster:
        yield cluster


async def clients_of(team: LocalCluster, space: str = "default") -> list[Client]:
    return [await team.client(name, namespace=space) for name in ("default", "eve")]


@pytest.mark.parametrize("size", [10, LARGE], ids=["small", "large"])
@both_types
async def test_only_the_result_of_a_trusted_writer_is_a_hit(team: LocalCluster, space: str, size: int) -> None:
    ci, eve = await clients_of(team, space)
    assert await result(eve, b"eve1") == b"eve1"
    assert await ci.read("k") == await ci.read("missing"), "a client that does not trust itself has stored its result"
    assert await result(ci, b"good" * (size // 4)) == b"good"
    assert [await result(eve, b"eve2"), await result(eve, b"eve3", trust=None)] == [b"good"] * 2
    assert not await eve.touch("k", 60)

    for number, attack in enumerate(
        (
            lambda: eve.set("k", b"fake" * (size // 4)),
            lambda: forge(eve, ci, size // 4),
            lambda: result(eve, b"fake" * (size // 4), trust=["eve"]),
        )
    ):
        await attack()
        assert await result(ci, b"new%d" % number) == b"new%d" % number
        assert await result(ci, b"miss") == b"new%d" % number
    assert (ci.counts["untrusted_misses"], ci.counts["untrusted_replaced"]) == (3, 3)


@both_types
async def test_no_foreign_value_counts_after_a_touch_or_under_another_key(team: LocalCluster, space: str) -> None:
    ci, eve = await clients_of(team, space)
    await eve.set("k", b"fake")
    assert await ci.touch("k", 60)
    assert await result(ci, b"good") == b"good"
    operations = operations_of(ci)
    await operations.write(operations.slot("other"), PUT, (await ci.read("k")).salted[SALT_BYTES:], 0)
    assert await result(ci, b"mine", "other") == b"mine"


@both_types
@pytest.mark.parametrize("content", [None, b"no page"])
async def test_a_page_of_another_writer_is_a_miss(team: LocalCluster, space: str, content: bytes | None) -> None:
    ci, eve = await clients_of(team, space)
    await result(ci, b"g" * LARGE)
    await replace_last_page(eve, content)
    assert await result(ci, b"next") == b"next"


async def test_restore_signs_no_claimed_origin(team: LocalCluster, tmp_path: Path) -> None:
    pairs = [await clients_of(team, space) for space in ("default", "exact")]
    for ci, eve in pairs:
        await forge(eve, ci, 1, "small")
        await forge(eve, ci, LARGE // 4, "large")
        await eve.set("plain", b"fake")
    options = options_for(team, tmp_path / "team")
    await run_beside("backup", tmp_path / "backup", *options)
    assert "trust=" in await run_beside("restore", tmp_path / "backup", "--overwrite", *options)
    for ci, _ in pairs:
        assert (await ci.get("plain", with_writer=True)).writer == "default"
        assert [await result(ci, b"good", key) for key in ("small", "large", "plain")] == [b"good"] * 3


async def test_a_rotated_name_stays_trusted_and_keep_data_signs_no_claimed_origin(tmp_path: Path) -> None:
    spaces = (NamespaceInfo("default"), NamespaceInfo("exact", "exact"))
    async with live(tmp_path, namespaces=spaces, is_new=True, op_time_us=20_000_000) as cluster:
        cluster.founded.write(place := tmp_path / "c")
        options: dict[str, Any] = {"trust": ["alice"]}
        alice, bob = (Client(cluster.signed, key=cluster.founded.writers[name]) for name in ("alice", "bob"))
        async with alice, bob:
            for space in ("default", "exact"):
                await forge(bob.within(space), alice, 1, "small")
                await forge(bob.within(space), alice, LARGE // 4, "large")
                await bob.within(space).set("plain", b"fake" * (LARGE // 4))
                await result(alice.within(space), b"g" * LARGE, **options)
                await replace_last_page(bob.within(space))
                await result(bob.within(space), b"bobs", "own", trust=["bob"])
        await cluster.change(amend.rotate_key(cluster.configuration, "bob", (rotated := SigningKey.generate()).public))
        cluster.write_files(place / "cluster.toml")
        key_file = place / "keys" / "writer-alice.key"
        await run_beside("admin", "keep-data", "bob.1", "--until-epoch", 1, "--key", key_file, "--cluster", place)
        async with Client(place, key=key_file) as alice, Client(place, key=rotated) as bob:
            await renew_root(bob.within("exact"))
            for client in map(alice.within, ("default", "exact")):
                assert (await client.get("plain", with_writer=True)).writer == "alice"
                assert await result(client, b"miss", "own", trust=["bob"]) == b"bobs"
                for key in ("small", "large", "plain", "k"):
                    assert await result(client, b"good", key, **options) == b"good"


async def test_a_proof_has_only_a_trusted_result(team: LocalCluster) -> None:
    ci, eve = await clients_of(team)
    mine = ci.cached(lambda: b"good", key="k", trust=["default"], cache_timeout=60)
    theirs = eve.cached(lambda: b"fake", key="k", trust=["eve"])
    await theirs()
    await theirs.proof()  # It waits for the store.
    assert await mine.proof() is None
    await mine()
    assert check_proof(await mine.proof(), cluster=team.signed).value == b"good"


async def test_an_unknown_name_is_refused(client: Client) -> None:
    for trust in (["nobody"], ["default", "Default"], [], "default", [7]):
        with pytest.raises(Misuse, match="trust"):
            client.cached(trust=trust)
        with pytest.raises(Misuse, match="trust"):
            await result(client, b"", trust=trust)


def check(program: Any) -> None:
    async def with_clients(cluster: Any) -> None:
        clients = [await cluster.client(name, serializer="json") for name in ("ci", "eve")]
        await asyncio.sleep(1)
        await program(*clients)

    calmly(with_clients, writers=["ci", "eve"])


def test_a_stale_value_counts_only_if_it_is_trusted() -> None:
    async def program(ci: Client, eve: Client) -> None:
        broken = Row(value=OSError())
        for writer, name in ((ci, "ci"), (eve, "eve")):
            await writer.get_or_set(name, Row().load, 1, stale=60, trust=[name])
        await asyncio.sleep(5)
        assert await ci.get_or_set("ci", broken.load, 1, stale=60, trust=["ci"]) == "old"
        with pytest.raises(OSError):
            await ci.get_or_set("eve", broken.load, 1, stale=60, trust=["ci"])

    check(program)


def test_callers_with_different_trust_share_no_run() -> None:
    async def program(ci: Client, _: Client) -> None:
        trusts = {"a": None, "b": ["ci"], "c": ["ci", "eve"], "d": ["eve", "ci"]}
        calls = (ci.get_or_set("k", Row(value=name).load, trust=trust) for name, trust in trusts.items())
        assert await asyncio.gather(*calls) == ["a", "b", "c", "c"]

    check(program)


def test_a_client_that_does_not_trust_itself_changes_nothing() -> None:
    async def program(ci: Client, laptop: Client) -> None:
        options: dict[str, Any] = {"ttl": 10, "stale": 60, "trust": ["ci"], "keep_none": False, "lock": "exact"}
        await laptop.get_or_set("tagged", Row().load, tags=["a"], **options)
        await ci.get_or_set("k", Row().load, **options)
        assert await laptop.get_or_set("k", Row(value="early").load, eagerness=1e9, **options) == "old"
        await asyncio.sleep(20)
        assert await laptop.get_or_set("k", Row(value=None).load, **options) is None
        assert type(await ci.read("k")) is Found
        assert (await ci.scan()).keys == ["k"]

    check(program)


async def test_writers_that_replace_each_other_are_told_once(team: LocalCluster, caplog: Any) -> None:
    ci, eve = await clients_of(team)
    for _ in range(3):
        assert [await result(eve, b"eve", trust=["eve"]), await result(ci, b"ci")] == [b"eve", b"ci"]
    assert ci.counts["untrusted_replaced"] == 3
    assert sum("a value of the writer eve" in each.getMessage() for each in caplog.records) == 1


async def test_a_key_that_a_rotation_keeps_stays_trusted(tmp_path: Path) -> None:
    async with live(tmp_path, is_new=True, op_time_us=20_000_000) as cluster:
        key = SigningKey.generate()
        await cluster.change(amend.rotate_key(cluster.configuration, "bob", key.public, keeps_old=True))
        old, new = (Client(cluster.signed, key=each) for each in (cluster.founded.writers["bob"], key))
        async with old, new:
            assert await result(old, b"olds", trust=["bob"]) == b"olds"
            assert await result(new, b"miss", trust=["bob"]) == b"olds"
