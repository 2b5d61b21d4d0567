"""A restore does not turn an old write-behind write or delete into the latest one."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from quorumcache import SqliteStore, WriteBehind
from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo
from quorumcache.files.data_keys import read_data_keys
from quorumcache.testing import LocalCluster
from tests.support.backups import options_for, run_beside

pytestmark = pytest.mark.parametrize("namespace", ["default", "exact", "secret"])
SPACES = (NamespaceInfo("exact", "exact"), NamespaceInfo("secret", encryption="client"))
#: This value begins like an envelope.
OLD = b"\xc1qc\x01" + bytes(20)


class PausedStore(SqliteStore):
    """Saves only while `is_running` is set."""

    def __init__(self, path: Path) -> None:
        super().__init__(path)
        self.is_running = asyncio.Event()

    async def save(self, *arguments: Any) -> Any:
        await self.is_running.wait()
        return await super().save(*arguments)


class Setup(NamedTuple):
    client: Client
    store: PausedStore
    users: WriteBehind
    backup: tuple[object, ...]
    restore: tuple[object, ...]


@asynccontextmanager
async def set_up(directory: Path, namespace: str) -> AsyncIterator[Setup]:
    secrets = directory / "data.keys"
    await run_beside("keygen", secrets, "--role", "data")
    async with LocalCluster(tls=False, namespaces=SPACES) as cluster:
        client = (await cluster.client(data_keys=read_data_keys(secrets))).namespace(namespace)
        options = (directory / "backup", *options_for(cluster, directory / "cluster"))
        store = PausedStore(directory / "app.db")
        async with WriteBehind(client, store, queue=directory / "queue.db", ttl="1h") as users:
            yield Setup(client, store, users, ("backup", *options), ("restore", *options, "--data-keys", secrets))
        await store.close()


async def test_a_restored_value_does_not_hide_a_later_waiting_write(tmp_path: Path, namespace: str) -> None:
    async with set_up(tmp_path, namespace) as (client, store, users, backup, restore):
        await users.set("user", OLD)
        await run_beside(*backup)
        await users.set("user", b"new")
        await client.delete("user")

        assert "restored: 1\n" in await run_beside(*restore)
        restored = await client.get("user")
        waiting = await users.get("user")
        store.is_running.set()
        await users.flush()
        assert (restored, waiting, await users.get("user")) == (OLD, b"new", b"new")


@pytest.mark.parametrize("overwrite", [False, True])
async def test_a_waiting_delete_is_not_restored(tmp_path: Path, namespace: str, overwrite: bool) -> None:
    async with set_up(tmp_path, namespace) as (client, store, users, backup, restore):
        await users.delete("user")
        await run_beside(*backup)
        store.is_running.set()
        await users.set("user", b"new")
        await users.flush()
        await client.delete("user")
        if overwrite:
            assert await users.get("user") == b"new"

        output = await run_beside(*restore, *["--overwrite"] * overwrite)
        assert await client.get("user") == (b"new" if overwrite else None)
        assert await users.get("user") == b"new"
        assert "restored: 0\n" in output
