"""A writer without the right to delete removes nothing by a time to live. Prefixes keep partners apart."""

import asyncio
import re
import tomllib
from pathlib import Path

import pytest

from quorumcache import Client, PermissionDenied, Unavailable
from quorumcache.cli.exit_codes import EXIT_DENIED, EXIT_OTHER
from quorumcache.core.config import Limits
from quorumcache.core.node.handlers import admission
from quorumcache.files.key_files import write_key_file
from quorumcache.files.signing import read_draft
from quorumcache.testing import LocalCluster
from tests.support.backups import options_for, run_beside
from tests.support.parties import NAMES, found

SPACES = ("counters", "sets", "maps", "siblings")
#: The longest name, because a denial has to fit into its message.
DAVE = "dave".ljust(64, "e")
RIGHTS = {"default": [f"read+write+delete:{x}" for x in SPACES], DAVE: [f"read+write:{x}" for x in SPACES]}
SHORTENINGS = (
    lambda client: client.set_("k").expire(1),
    lambda client: client.set_("k").add("token", ttl=1),
    lambda client: client.map_("k").expire(1),
    lambda client: client.map_("k").set("name", b"value", ttl=1),
    lambda client: client.counter("k").expire(1),
    lambda client: client.siblings("k").expire(1),
)
RECIPE = (Path(__file__).parents[2] / "docs/python/recipes.md").read_text().partition("## A revocation list")[2]


def cluster_of(*more: str) -> LocalCluster:
    rights = RIGHTS | dict.fromkeys(more, RIGHTS["default"])
    return LocalCluster(writers=list(rights), rights=rights, tls=False)


async def fill(client: Client) -> None:
    await client.set_("k").add("token")
    await client.map_("k").set("name", b"value")
    await client.counter("k").add(100)
    await client.siblings("k").write(b"value")


async def is_whole(client: Client) -> bool:
    contents = await client.set_("k").members(), await client.map_("k").items(), await client.counter("k").value()
    return contents == ({"token"}, {"name": b"value"}, 100) and await client.siblings("k").exists()


@pytest.mark.attack
async def test_nodes_deny_a_time_to_live_to_a_writer_that_may_not_delete() -> None:
    async with cluster_of() as cluster:
        owner, dave = await cluster.client(), await cluster.client(DAVE)
        await fill(owner)
        for shorten in SHORTENINGS:
            with pytest.raises(PermissionDenied, match=r"no right to delete.*A time to live removes data"):
                await shorten(dave)
        await asyncio.sleep(2)
        assert await is_whole(owner)
        assert (await cluster.status(0))["denied"].keys() == {f"{DAVE}: delete"}
        for shorten in SHORTENINGS:
            await shorten(owner)
        await asyncio.sleep(2)
        assert not any([await each("k").exists() for each in (owner.set_, owner.map_, owner.counter, owner.siblings)])


async def test_without_delete_a_writer_still_creates_keys_that_expire_and_ends_a_time_to_live() -> None:
    async with cluster_of() as cluster:
        dave = await cluster.client(DAVE)
        for key in ("short", "kept"):
            for member in "ab":
                await dave.set_(key, ttl=2).add(member)
            await dave.counter(key, ttl=2).add(1)
        await dave.set_("kept").expire(None)
        await asyncio.sleep(3)
        assert [await dave.set_(key).members() for key in ("short", "kept")] == [set(), {"a", "b"}]


@pytest.mark.parametrize("ttls", [(None, 1), (1, None)])
async def test_concurrent_additions_with_and_without_a_ttl_each_get_their_own_answer(ttls: tuple) -> None:
    async with cluster_of() as cluster:
        members = (await cluster.client(DAVE)).set_("k")
        await members.add("first")
        ends = await asyncio.gather(*(members.add("token", ttl=ttl) for ttl in ttls), return_exceptions=True)
        assert [isinstance(end, PermissionDenied) for end in ends] == [ttl is not None for ttl in ttls]
        await asyncio.sleep(2)
        assert await members.members() == {"first", "token"}


async def test_times_to_live_that_were_stored_without_the_right_stay_valid(monkeypatch: pytest.MonkeyPatch) -> None:
    async with cluster_of() as cluster:
        dave = await cluster.client(DAVE)
        with monkeypatch.context() as earlier_version:
            earlier_version.setattr(admission, "is_delayed_removal", lambda *_: False)
            await dave.set_("k").add("token", ttl=600)
            await dave.set_("k").expire(900)
        await cluster.restart(0)
        await asyncio.sleep(20)
        await cluster.kill(1)
        members = (await cluster.client(verify=True)).set_("k")
        assert await members.members() == {"token"}
        assert 800 < await members.ttl() < 900


def daves_options(cluster: LocalCluster, directory: Path) -> tuple[object, ...]:
    *options, _ = options_for(cluster, directory)
    write_key_file(directory / "dave", cluster.writers[DAVE], role="writer")
    return *options, directory / "dave"


@pytest.mark.parametrize("is_member", [False, True])
async def test_a_restore_checks_the_right_before_its_first_write(tmp_path: Path, is_member: bool) -> None:
    async with cluster_of() as cluster:
        owner = await cluster.client()
        options = tmp_path / "backup", *daves_options(cluster, tmp_path / "cluster")
        await owner.counter("k").add(100)
        await (owner.set_("k").add("token", ttl=600) if is_member else owner.set_("k", ttl=600).add("token"))
        await run_beside("backup", *options, "-n", "counters,sets")
        await owner.counter("k").delete()
        await owner.set_("k").delete()
        assert "nothing was restored" in await run_beside("restore", *options, code=EXIT_DENIED)
        assert not await owner.counter("k").exists()
        await run_beside("restore", *options, "-n", "counters")
        assert await owner.counter("k").value() == 100


async def test_a_restore_without_delete_goes_past_a_key_that_a_revocation_has_emptied(tmp_path: Path) -> None:
    async with cluster_of("leaked") as cluster:
        owner = await cluster.client()
        options = tmp_path / "backup", *daves_options(cluster, tmp_path / "cluster")
        await (await cluster.client("leaked")).counter("emptied").add(1)
        await owner.set_("k").add("token")
        await run_beside("backup", *options, "-n", "counters,sets")
        await owner.set_("k").delete()
        await cluster._revoke(cluster.writers["leaked"].public)
        output = await run_beside("restore", *options, "--trust-writer", "leaked", code=EXIT_OTHER)
        assert "only a writer that may delete" in " ".join(output.split())
        assert await owner.set_("k").members() == {"token"}


@pytest.mark.attack
async def test_the_manuals_revocation_list_withstands_a_partner(tmp_path: Path) -> None:
    settings, limits_text = re.findall(r"(?s)```toml\n(.*?)```", RECIPE)
    space, marker, right = settings.partition("[[rights]]")
    rights = "".join(marker + right.replace("alice", name) for name in NAMES)
    await asyncio.to_thread(found, tmp_path, f"\n{space}{rights}")
    (file := tmp_path / "founding.toml").write_text(
        file.read_text().replace("[[writers]]\n", f"[[writers]]\n{limits_text}")
    )
    config = read_draft(file).configuration
    assert {x.limits for x in config.writers} == {Limits(**tomllib.loads(limits_text))}
    limits = dict.fromkeys(NAMES, Limits(**tomllib.loads(limits_text) | {"keys_max": 5}))
    recipe: dict = {}
    exec(re.findall(r"(?s)```python\n(.*?)```", RECIPE)[0], recipe)
    revoke, is_revoked = recipe["revoke"], recipe["is_revoked"]
    setup = {"namespaces": config.namespaces[-1:], "rights": config.rights, "limits": limits}
    async with LocalCluster(writers=NAMES, byzantine={3: "forged-value"}, tls=False, **setup) as cluster:
        alice, bob, _, dave = [await cluster.client(name, serializer="json") for name in NAMES]
        await revoke(alice, "alice", "stolen", 60)
        keys = dave.namespace("revoked")

        async def in_transaction(transaction) -> None:
            transaction.set("dave/stolen", True)
            transaction.set("alice/stolen", True, ttl=1)

        for attack in (
            lambda: revoke(dave, "alice", "stolen", 1),
            lambda: keys.touch("alice/stolen", 1),
            lambda: keys.delete("alice/stolen"),
            lambda: keys.cas("alice/stolen", True, False, ttl=1),
            lambda: keys.transact(in_transaction),
        ):
            with pytest.raises(PermissionDenied):
                await attack()
        await revoke(dave, "dave", "stolen", 1)
        flood = await asyncio.gather(*(revoke(dave, "dave", x, 600) for x in range(20)), return_exceptions=True)
        assert any(isinstance(end, PermissionDenied) for end in flood)
        await revoke(bob, "bob", "later", 600)
        await asyncio.sleep(3)
        assert [await is_revoked(bob, token) for token in ("stolen", "later", "valid")] == [True, True, False]
        await asyncio.sleep(60)
        assert not await is_revoked(bob, "stolen")
        for index in (0, 1):
            await cluster.kill(index)
        with pytest.raises(Unavailable):  # An outage must not look like an empty list.
            await is_revoked(bob, "later")
