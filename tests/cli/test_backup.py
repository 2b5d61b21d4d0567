"""A backup holds every kind of key, and a restore writes only verified entries of a trusted cluster."""

import asyncio
import gzip
import subprocess
import sys
from pathlib import Path

import pytest

from quorumcache.cli import exit_codes
from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo, amend, to_toml
from quorumcache.driver.namespace.operations import Operations
from quorumcache.files.data_keys import read_data_keys
from quorumcache.ops.backup_file import BACKUP_MAGIC
from quorumcache.testing import LocalCluster
from tests.support.backups import options_for, run_beside
from tests.support.changing_cluster import live

PLAIN = ("default", "exact", "fast", "secret")
SPACES = (
    *(NamespaceInfo(kind, kind) for kind in ("exact", "map", "set", "counter", "siblings")),
    NamespaceInfo("fast", mode="primary", ack=4),
    NamespaceInfo("secret", encryption="client", hide_keys=True),
)
#: A node sends this map in two pages.
LARGE = {str(i): bytes([i]) * 900_000 for i in range(5)}


async def test_every_type_is_restored_in_another_cluster_despite_a_forging_node(tmp_path: Path) -> None:
    file, old, new, secrets = (tmp_path / name for name in ("backup", "old.toml", "new", "data.keys"))
    await run_beside("keygen", secrets, "--role", "data")
    data_keys = read_data_keys(secrets)
    async with LocalCluster(tls=False, namespaces=SPACES, byzantine={1: "forged-value"}, op_time=20) as source:
        old.write_text(to_toml(source.signed))
        client = await source.client(data_keys=data_keys)
        for name in PLAIN:
            await client.within(name).set(b"\xff", f"value in {name}".encode(), ttl=1000)
        await client.get_or_set("nothing", lambda: None)
        await client.map_("m", ttl=1000).set_many(LARGE)
        await client.set_("s").add("a", "b")
        await client.set_("s").remove("b")
        for number in (1, 2):
            await client.counter("c").add(-(1 << 46))
            await client.siblings("s").write(b"%d" % number)
        await run_beside("backup", file, "--cluster", old)
    assert b"value in secret" not in file.read_bytes()
    assert file.stat().st_mode & 0o777 == 0o600
    assert "2 in default" in await run_beside("verify", file, "--cluster", old)

    spaces = (NamespaceInfo("default"), *SPACES)
    async with live(tmp_path, namespaces=spaces, is_new=True, op_time_us=20_000_000) as target:
        target.founded.write(new)
        await run_beside("verify", file, "--cluster", new, code=exit_codes.EXIT_INVALID)
        restore = ("restore", file, "--cluster", new, "--key", new / "keys/writer-bob.key")
        assert "--from" in await run_beside(*restore, code=exit_codes.EXIT_MISUSE)
        assert "--data-keys" in await run_beside(*restore, "--from", old, code=exit_codes.EXIT_MISUSE)
        for options, count in (((), 9), ((), 0), (("--overwrite",), 9)):
            assert f"restored: {count}\n" in await run_beside(*restore, "--from", old, "--data-keys", secrets, *options)
        async with Client(target.signed, key=target.founded.reader, data_keys=data_keys) as client:
            for name in PLAIN:
                assert await client.within(name).get(b"\xff") == f"value in {name}".encode()
                assert await client.within(name).ttl(b"\xff") < 1000
            assert await client.get("nothing", b"missing") is None
            assert await client.map_("m").items() == LARGE
            assert await client.map_("m").ttl() < 1000
            assert await client.set_("s").members() == {"a"}
            assert await client.counter("c").value() == -(1 << 47)
            assert await client.siblings("s").values() == [b"1", b"2"]


async def test_a_restore_keeps_newer_values_and_leaves_out_revoked_and_expired_ones(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file, place = tmp_path / "backup", tmp_path / "c"
    async with (
        live(tmp_path, is_new=True) as cluster,
        Client(cluster.signed, key=cluster.founded.writers["alice"]) as alice,
        Client(cluster.signed, key=cluster.founded.writers["bob"]) as bob,
    ):
        cluster.founded.write(place)  # This file stays in epoch 1.
        await alice.set_many({"lost": b"old", "changed": b"old"})
        await alice.set("brief", b"old", ttl=1000)
        await bob.set("leaked", b"old")
        await cluster.change(amend.retire_writer(cluster.configuration, "bob"))
        await run_beside("backup", file, "--cluster", place)
        assert "exists already" in await run_beside("backup", file, "--cluster", place, code=exit_codes.EXIT_MISUSE)
        await cluster.change(amend.revoke_writer(cluster.configuration, "bob"))
        await alice.delete_many(["lost", "brief"])
        await alice.set("changed", b"new")

        options = ("--cluster", place, "--key", place / "keys/writer-alice.key", "--namespace", "default")
        (tmp_path / "cut").write_bytes(file.read_bytes()[:-1])
        await run_beside("restore", tmp_path / "cut", *options, code=exit_codes.EXIT_INVALID)
        assert not await alice.exists("lost")
        denied = await run_beside(
            "restore", file, *options, "--key", place / "keys/writer-bob.key", code=exit_codes.EXIT_DENIED
        )
        assert "revoked" in denied
        left_s = Operations.left_s
        with monkeypatch.context() as patch:
            patch.setattr(Operations, "left_s", lambda self, at_us: left_s(self, at_us and at_us - 2000 * 10**6))
            assert "--trust-writer bob" in await run_beside("restore", file, *options, code=exit_codes.EXIT_OTHER)
        assert await alice.get_many(["lost", "changed", "leaked", "brief"]) == {"lost": b"old", "changed": b"new"}
        mistaken = await run_beside("restore", file, *options, "--trust-writer", "alice", code=exit_codes.EXIT_MISUSE)
        assert "Revoked writers: bob" in mistaken
        await run_beside("restore", file, *options, "--trust-writer", "bob")
        assert await alice.get("leaked") == b"old"
    await run_beside(
        "backup", tmp_path / "failed", "--cluster", place, "--timeout", 0.1, code=exit_codes.EXIT_UNAVAILABLE
    )
    assert not await asyncio.to_thread(lambda: list(tmp_path.glob("failed*")))


async def test_a_key_with_too_many_siblings_does_not_stop_a_restore(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("quorumcache.ops.backup_file.SIBLINGS_OF_WRITER_MAX", 1)
    file, place = tmp_path / "backup", tmp_path / "c"
    async with (
        live(tmp_path, namespaces=(NamespaceInfo("default"), NamespaceInfo("s", "siblings")), is_new=True) as cluster,
        Client(cluster.signed, key=cluster.founded.writers["alice"]) as client,
    ):
        cluster.founded.write(place)
        for key in ("many", "many", "one"):
            await client.siblings(key).write(b"v")
        assert "'many' in s" in await run_beside("backup", file, "--cluster", place, code=8)
        options = ("--cluster", place, "--key", place / "keys/writer-bob.key", "--overwrite")
        assert "restored: 1\n" in await run_beside("restore", file, *options, code=8)
        assert "'many' in s is left out" in caplog.text
        assert await client.siblings("many").values() == [b"v", b"v"]


async def test_a_backup_without_the_right_to_read_an_exact_namespace_asks_for_a_key(tmp_path: Path) -> None:
    file, place = tmp_path / "backup", tmp_path / "c"
    spaces = (NamespaceInfo("default"), NamespaceInfo("sessions", "exact", readers=()))
    async with live(tmp_path, namespaces=spaces, is_new=True) as cluster:
        cluster.founded.write(place)
        assert "sessions needs the --key" in await run_beside("backup", file, "--cluster", place, code=5)
        await run_beside("backup", file, "--cluster", place, "--namespace", "default")


async def test_backup_and_verify_name_the_keys_that_a_restore_would_leave_out(tmp_path: Path) -> None:
    file = tmp_path / "backup"
    async with LocalCluster(tls=False, writers=["default", "other"]) as cluster:
        clients = [await cluster.client(name) for name in ("default", "other")]
        for key, count in (("crowded", 65), ("fitting", 64)):
            for number in range(count):
                await clients[number % 2].siblings(key).write(b"%d" % number)
        made = await run_beside("backup", file, *options_for(cluster, tmp_path / "cluster"), code=exit_codes.EXIT_OTHER)
    for output in (made, await run_beside("verify", file, code=exit_codes.EXIT_OTHER)):
        assert "siblings: 'crowded' in siblings. Merge" in output


async def test_a_dash_or_a_compressed_file_is_a_misuse(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (file := tmp_path / "backup.gz").write_bytes(gzip.compress(BACKUP_MAGIC))
    assert "gzip -d" in await run_beside("verify", file, code=exit_codes.EXIT_MISUSE)
    assert "standard output" in await run_beside("backup", "-", code=exit_codes.EXIT_MISUSE)
    assert not (tmp_path / "-").exists()


def test_the_package_runs_the_command_which_does_not_call_a_piped_backup_invalid() -> None:
    command = [sys.executable, "-m", "quorumcache", "verify", "/dev/stdin"]
    done = subprocess.run(command, input=BACKUP_MAGIC, capture_output=True, timeout=120, check=False)
    assert done.returncode == exit_codes.EXIT_MISUSE
    assert b"is a pipe" in done.stderr
