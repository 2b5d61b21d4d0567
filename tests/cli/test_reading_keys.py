"""A new cluster needs a key to read, and a read-only key never writes."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest

from quorumcache import Client, Misuse, PermissionDenied
from quorumcache.cli import up
from quorumcache.cli.reading_keys import read_only_key
from quorumcache.core.config import Configuration, NamespaceInfo, amend
from quorumcache.core.config.rights import READ, RIGHT_ROLES, right_in
from quorumcache.errors import ConfigurationError
from quorumcache.files.founding import node_key_path, read_cluster_file
from quorumcache.files.key_files import read_key_file
from quorumcache.files.sealrecord import SealRecord, record_beside
from quorumcache.files.signing import read_draft
from quorumcache.net.serving.http_server import free_ports
from quorumcache.node import RunningNode
from quorumcache.wire.keys import SigningKey
from tests.support.backups import run_beside
from tests.support.command_line import run


def found(place: Path, *options: object) -> Configuration:
    code, output = run("init", place, *options)
    assert code == 0, output
    return read_cluster_file(place).configuration


@pytest.fixture
async def place(tmp_path: Path) -> AsyncIterator[Path]:
    """The directory of a running cluster from `init`, with the key `hello`."""
    addresses = ",".join(f"127.0.0.1:{port}" for port in free_ports(4))
    first = found(place := tmp_path / "c", "--addresses", addresses, "--no-tls", "--shards", 4, "--max-skew-ms", 50)
    async with AsyncExitStack() as stack:
        for info in first.nodes:
            path = node_key_path(place, info.name)
            node = RunningNode(first, read_key_file(path), record=SealRecord(record_beside(path), info.key))
            await node.start()
            stack.push_async_callback(node.stop)
        await run_beside("set", "hello", "world", "-c", place)
        yield place


async def test_a_denied_read_names_the_key_file_and_the_command_that_opens_the_namespace(place: Path) -> None:
    async with Client(place) as stranger:
        with pytest.raises(PermissionDenied, match=r"keys/read-only\.key.*admin set-readers default=anyone"):
            await stranger.get("hello")
        await run_beside(
            "admin", "set-readers", "default=anyone", "-c", place, "--apply-with", place / "keys/admin.key"
        )
        assert await stranger.get("hello") == b"world"


async def test_commands_that_read_take_a_key_from_beside_the_cluster_file(place: Path) -> None:
    (place / "keys/writer-default.key").unlink()
    assert "world" in await run_beside("get", "hello", "-c", place)
    assert "hello" in await run_beside("keys", "-c", place)
    assert "world" in await run_beside("explain", "hello", "-c", place)
    assert "1 in default" in await run_beside("backup", place / "backup", "-c", place)
    (place / "keys/read-only.key").unlink()
    await run_beside("get", "hello", "-c", place, code=5)
    await run_beside("status", "-c", place)


async def test_an_added_read_only_key_reads_until_it_is_retired_and_never_writes(place: Path) -> None:
    key, applied = SigningKey.generate(), ("-c", place, "--apply-with", place / "keys/admin.key")
    assert "may only read" in await run_beside("admin", "add-reader", "reports", key.public.hex(), *applied)
    async with Client(place, key=key) as client:
        assert (await client.get("hello"), client.writer) == (b"world", None)
        for write in (client.delete("hello"), client.within("exact").incr("n"), client.counter("n").add()):
            with pytest.raises(PermissionDenied, match="reports has no right"):
                await write
        await run_beside("admin", "retire-writer", "reports", *applied)
        with pytest.raises(PermissionDenied, match="retired"):
            await client.get("hello")


async def test_a_namespace_keeps_its_readers_when_it_gets_encryption(place: Path) -> None:
    words = ("admin", "set-namespace", "default", "--encrypt", "-c", place, "--apply-with", place / "keys/admin.key")
    assert "default: its entries are dropped" in await run_beside(*words)
    space = read_cluster_file(place).configuration.namespaces[0]
    assert space == NamespaceInfo("default", encryption="client", readers=("*",))


def test_no_later_change_lets_a_read_only_key_write(tmp_path: Path) -> None:
    config = amend.add_writer(found(tmp_path / "c"), "late", SigningKey.generate().public)
    config = amend.add_namespace(config, NamespaceInfo("late", readers=()))
    for right in ("*:admin:late/a", "*:write+delete:sets"):
        config = amend.add_right(config, right_in(right))
    config = amend.rotate_key(config, "read-only", key := SigningKey.generate().public)
    for space in config.namespaces:
        assert [role for role in RIGHT_ROLES if config.rights_table.may(key, role, space.name.encode(), b"a")] == [READ]
    assert not config.rights_table.may(key, READ, b"late", b"b")
    assert amend.add_right(config, right_in("read-only:read:late/b")).rights_table.may(key, READ, b"late", b"b")
    with pytest.raises(ConfigurationError, match="read-only only reads"):
        amend.set_writers(config, "late", ["read-only"])
    with pytest.raises(ConfigurationError, match="read-only only reads"):
        amend.add_right(config, right_in("read-only:admin:late"))


def test_up_founds_a_cluster_that_needs_a_key_to_read(tmp_path: Path) -> None:
    config = up._cluster_in(tmp_path, 1, (None, 1), None, True, []).configuration
    assert {space.readers for space in config.namespaces} == {("*",)}
    assert config.read_only_keys == {read_key_file(tmp_path / "keys/read-only.key").public}


def test_a_read_only_server_never_takes_a_key_that_can_write(tmp_path: Path) -> None:
    (public,) = found(place := tmp_path / "c").read_only_keys
    writer, moved = place / "keys/writer-default.key", tmp_path / "moved.key"
    assert [read_only_key(place, given).public for given in (None, writer)] == [public, public]
    (place / "keys/read-only.key").rename(moved)
    assert read_only_key(place, moved).public == public
    for given in (None, writer):
        with pytest.raises(Misuse, match="admin add-reader"):
            read_only_key(place, given)
    found(place := tmp_path / "open", "--readers", "default=anyone")
    (place / "keys/read-only.key").unlink()
    assert read_only_key(place, place / "keys/writer-default.key") is None


@pytest.mark.parametrize(("readers", "expected"), [("a=anyone,b=anyone", "anyone"), ("a=anyone", "*")])
def test_a_later_namespace_is_open_only_if_all_others_are(tmp_path: Path, readers: str, expected: str) -> None:
    found(place := tmp_path / "c", "--namespaces", "a,b", "--readers", readers)
    assert run("admin", "add-namespace", "late", "-c", place)[0] == 0
    assert read_draft(place / "next.toml").configuration.namespaces[-1].readers == (expected,)


def test_encrypting_a_removed_name_points_to_set_namespace(tmp_path: Path) -> None:
    found(place := tmp_path / "c")
    assert run("admin", "remove-namespace", "default", "-c", place)[0] == 0
    assert run("admin", "sign", "-c", place, "--key", place / "keys/admin.key", "--yes")[0] == 0
    (place / "cluster.toml").rename(place / "cluster-epoch-1.toml")
    (place / "next.toml").rename(place / "cluster.toml")
    for name in ("default", "other"):
        code, output = run("admin", "add-namespace", name, "--encrypt", "-c", place, "--out", tmp_path / name)
        assert (code, "admin set-namespace" in output) == (0, name == "default")
