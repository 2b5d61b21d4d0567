"""§9 with processes and the commands of `quorumcache admin`: a cluster changes under load.

The test prints how long operations waited.
"""

import asyncio
import contextlib
import random
import re
from pathlib import Path

import pytest

from quorumcache.client import Client
from quorumcache.errors import OutcomeUnknown, Unavailable
from tests.e2e.node_processes import Processes
from tests.support.changing_cluster import KEYS, Load


@pytest.mark.slow
@pytest.mark.timeout(280)
async def test_processes_change_under_load(tmp_path: Path) -> None:
    """Decision 0016, as an operator does it: revoke a writer, add two nodes, replace one, and remove one."""
    cluster = Processes(tmp_path / "live")
    loop = asyncio.get_running_loop()

    async def change(what: str, *draft: str) -> None:
        load.waited()
        told = await loop.run_in_executor(None, lambda: cluster.change(*draft))
        pause = re.search(r"operations waited for about (\d+) ms", told)
        assert pause is not None, told
        print(f"{what}: epoch paused {pause[1]} ms; the longest wait of {load.count} operations {load.waited():.3f} s")

    try:
        for name in ("n0", "n1", "n2", "n3"):
            cluster.start(name)
        first = tmp_path / "first.toml"
        first.write_bytes(cluster.file.read_bytes())
        keys = tmp_path / "live" / "keys"
        await asyncio.sleep(1.0)
        writer = await Client.connect(first, key=keys / "writer-alice.key", timeout=30.0)
        bob = await Client.connect(first, key=keys / "writer-bob.key")
        reader = await Client.connect(first, key=keys / "read-only.key")
        async with writer, bob, reader:
            await bob.set("bobs", b"secret")
            async with Load(writer, reader, pause_s=0.01) as load:
                await asyncio.sleep(1.0)
                print(f"undisturbed: the longest wait {load.waited():.3f} s")
                await change("revoke a writer", "revoke-writer", "bob")
                for at, name in enumerate(("n4", "n5")):
                    public = cluster.key(name)
                    cluster.start(name)
                    await change(
                        f"add {name}", "add-node", name, public, "--address", f"127.0.0.1:{cluster.ports[4 + at]}"
                    )
                public = cluster.key("n6")
                cluster.start("n6")
                await change(
                    "replace n1",
                    "replace-node",
                    "n1",
                    public,
                    "--name",
                    "n6",
                    "--address",
                    f"127.0.0.1:{cluster.ports[6]}",
                )
                cluster.kill("n1")
                await change("remove n3", "remove-node", "n3")
                cluster.kill("n3")
                await asyncio.sleep(1.0)
            assert writer.configuration.epoch == 6
            final = await reader.get_many(KEYS, strict=True)
            assert all(load.acknowledged[key] <= int(final[key]) <= load.sent[key] for key in KEYS)
            assert await reader.get("bobs") is None
        print(f"{load.count} operations, {load.unknown} unknown")
        async with await Client.connect(cluster.file, key=keys / "read-only.key") as late:
            assert await late.get_many(KEYS, strict=True) == final
        # An administrator who has only the first cluster file gets the present one.
        told = await loop.run_in_executor(None, lambda: cluster.command("admin", "fetch", "--cluster", str(first)))
        assert "has epoch 6" in told
        assert first.read_bytes() == cluster.file.read_bytes()
    finally:
        cluster.stop()


@pytest.mark.slow
@pytest.mark.timeout(280)
@pytest.mark.parametrize("seed", [1, 2])
@pytest.mark.parametrize("kills", [1, 4])
async def test_acknowledged_writes_survive_kills_during_epoch_changes(tmp_path: Path, kills: int, seed: int) -> None:
    """§7 to §9 with SQLite: No acknowledged write is lost if nodes are killed during each change."""
    cluster = Processes(tmp_path / "live", storage="sqlite")
    loop, draw = asyncio.get_running_loop(), random.Random(seed)
    written: dict[str, bytes] = {}
    stop = asyncio.Event()

    async def write(client: Client, task: int) -> None:
        number = 0
        while not stop.is_set():
            number += 1
            key = f"{task}:{number}"
            with contextlib.suppress(OutcomeUnknown, Unavailable):  # The client was told that such a write may be lost.
                await client.set(key, key.encode())
                written[key] = key.encode()
            await asyncio.sleep(0.005)

    async def change(*draft: str) -> None:
        await loop.run_in_executor(None, lambda: cluster.draft(*draft))
        applied = loop.run_in_executor(None, apply)
        await asyncio.sleep(draw.uniform(0.5, 2.5))
        victims = draw.sample(["n0", "n1", "n2", "n3"], kills)
        for name in victims:
            cluster.kill(name)
        await asyncio.sleep(draw.random())
        for name in victims:
            cluster.start(name)
        await applied

    def apply() -> None:
        """Repeat `admin apply` until it succeeds. It may fail while nodes are down."""
        for _ in range(40):
            done = cluster.run("admin", "apply", "--cluster", str(cluster.directory))
            if done.returncode == 0:
                return
            assert "Traceback" not in done.stderr
        raise AssertionError(done.stderr)

    try:
        for name in ("n0", "n1", "n2", "n3"):
            cluster.start(name)
        await asyncio.sleep(1.0)
        key = cluster.directory / "keys" / "writer-alice.key"
        async with await Client.connect(cluster.file, key=key, timeout=30.0) as client:
            tasks = [asyncio.create_task(write(client, task)) for task in range(4)]
            await change("set-quota", "default", str(100 << 20))
            for at, name in enumerate(("n4", "n5")):
                public = await loop.run_in_executor(None, cluster.key, name)
                cluster.start(name)
                await change("add-node", name, public, "--address", f"127.0.0.1:{cluster.ports[4 + at]}")
            await change("remove-node", "n5")
            stop.set()
            await asyncio.gather(*tasks)
            found = await client.get_many(written, strict=True)
        lost = [key for key in written if found.get(key) != written[key]]
        print(f"{len(written)} written, {len(lost)} lost")
        assert not lost, f"{len(lost)} of {len(written)}: {lost[:5]}"
        assert len(written) > 500
    finally:
        cluster.stop()
