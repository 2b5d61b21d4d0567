"""A restart erases the values of dropped namespaces from a node's files, and loses no CRDT in a smaller memory."""

import random
from pathlib import Path

import pytest

from quorumcache import Client, Unavailable
from quorumcache.cli.exit_codes import EXIT_OTHER
from quorumcache.core.config import NamespaceInfo, amend, to_toml
from quorumcache.core.node.state import NodeLimits
from quorumcache.files.key_files import write_key_file
from quorumcache.storage import rewrite
from tests.support.backups import run_beside
from tests.support.changing_cluster import Live, live

SECRET = b"card-4111-x"


async def restart_all(cluster: Live) -> None:
    for key in cluster.founded.nodes:
        await cluster.running[key.public].stop()
        await cluster.start(key)


def client_of(cluster: Live) -> Client:
    return Client(cluster.signed, key=cluster.founded.writers["alice"])


def files_with_secret(cluster: Live) -> list[Path]:
    return [file for file in cluster.directory.glob("*/*") if file.is_file() and SECRET in file.read_bytes()]


async def test_a_restart_erases_a_removed_namespace_if_the_disk_has_room(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    spaces = (NamespaceInfo("default"), NamespaceInfo("sessions"))
    async with live(tmp_path, namespaces=spaces, storage="sqlite", is_new=True) as cluster:
        draw = random.Random(0)
        async with client_of(cluster) as client:
            for name, text in [("default", b"page"), ("sessions", SECRET)] * 5:
                values = {f"k{draw.randrange(100)}": text * draw.choice([2, 20, 400]) for _ in range(30)}
                await client.namespace(name).set_many(values)
            await client.set("home", b"stays" * 1000)
        await cluster.change(amend.remove_namespace(cluster.configuration, "sessions"))
        (tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        write_key_file(tmp_path / "key", cluster.founded.writers["alice"], role="writer")
        status = ("status", "--cluster", tmp_path, "--key", tmp_path / "key")
        assert "n0, n1, n2, n3 still have the values" in await run_beside(*status, code=EXIT_OTHER)

        with monkeypatch.context() as patch:
            patch.setattr(rewrite, "free_and_reserve", lambda directory: (0, 0))
            await restart_all(cluster)
        assert "still has dropped values: its disk needs" in caplog.text
        await run_beside(*status, code=EXIT_OTHER)

        for _ in range(2):
            await restart_all(cluster)
            assert all(node.resumed for node in cluster.members())
            async with client_of(cluster) as client:
                assert await client.get("home") == b"stays" * 1000
                await client.set("later", b"1")
        await run_beside(*status)
    assert not files_with_secret(cluster)


async def test_nodes_above_their_limit_keep_their_maps_and_take_removals(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with live(tmp_path, storage="sqlite", is_new=True) as cluster:
        names = dict.fromkeys(map(str, range(40)), b"v")
        async with client_of(cluster) as client:
            for key in "abcdef":
                await client.map_(key).set_many(names)
        monkeypatch.setattr(NodeLimits, "within", lambda _: NodeLimits(bytes_max=100_000, stored_bytes_max=30_000))
        await restart_all(cluster)
        assert all(node.status()["merged_fill"] > 2 for node in cluster.members())
        async with client_of(cluster) as client:
            assert [await client.map_(key).items() for key in "abcdef"] == [names] * 6
            with pytest.raises(Unavailable, match="never evict"):
                await client.map_("new").set("name", b"v")
            await client.map_("a").remove("0")
            assert await client.map_("a").expire(600)
            for key in "bcdef":
                await client.map_(key).delete()
            await client.map_("new").set("name", b"v")
            assert await client.map_("a").size() == 39
