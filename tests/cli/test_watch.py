"""`quorumcache watch` prints changes of a running cluster until it is interrupted."""

import asyncio
import json
import signal
import sys
from pathlib import Path

import pytest

from quorumcache.cli import watch as command
from quorumcache.core.config import to_toml
from quorumcache.testing import LocalCluster


async def test_watch_prints_changes_until_it_is_interrupted(tmp_path: Path) -> None:
    async with LocalCluster() as cluster, await cluster.client() as client:
        path = tmp_path / "cluster.toml"
        path.write_text(to_toml(cluster.signed))

        async def start(*arguments: str) -> asyncio.subprocess.Process:
            return await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "quorumcache.cli", "watch", "user:", "--cluster", str(path)),
                *("--interval", "0.01", *arguments),
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
            )

        program = await start()
        assert program.stdout is not None
        lines = asyncio.create_task(program.stdout.readline())
        # The program prints nothing at its start, so write until it reports a change.
        number = 0
        while not lines.done():
            await client.set(f"user:{number}", b"v")
            number += 1
            await asyncio.sleep(0.02)
        assert (await lines).startswith(b"set user:")
        program.send_signal(signal.SIGINT)
        _, errors = await program.communicate()
        assert program.returncode == 0, errors
        token = errors.decode().split("--resume ")[1].strip()
        await client.delete("user:0")
        await client.set("user:\x1b[31m", b"v")
        program = await start("--resume", token, "--json", "--count", "2")
        output, errors = await program.communicate()
        assert program.returncode == 0, errors
        seen = [json.loads(line) for line in output.splitlines()]
        assert {"deleted", "set"} >= {change["change"] for change in seen}
        assert all(change["key"].startswith("user:") for change in seen)


@pytest.mark.parametrize("namespace", ["default", "maps"])
async def test_a_count_finishes_its_batch_so_that_the_token_advances(
    namespace: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with LocalCluster() as cluster, await cluster.client(namespace=namespace) as client:
        (path := tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        async with client.watch("k") as watch:
            token = watch.token
        printed = set()
        for keys in (["k1", "k2"], ["k3"]):
            for key in keys:
                await (client.set(key, b"v") if namespace == "default" else client.map_(key).set("name", b"v"))
            for _ in range(3):  # A resumed watch may repeat the last changes.
                if printed < {"k1", "k2", *keys}:
                    await command._watch(path, {"namespace": namespace}, b"k", {"resume": token}, 1, False)
                    output, errors = capsys.readouterr()
                    printed |= {line.split()[1] for line in output.splitlines()}
                    token = errors.split("--resume ")[1].strip()
        assert printed == {"k1", "k2", "k3"}


async def test_a_count_is_exact_without_a_token(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with LocalCluster() as cluster, await cluster.client() as client:
        (path := tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        watching = asyncio.create_task(command._watch(path, {}, b"k", {"resume": None}, 1, True))
        while not watching.done():
            await client.set_many(dict.fromkeys(["k1", "k2", "k3"], b"v"))
        await watching
        assert json.loads(capsys.readouterr().out)["change"] == "set"


async def test_watch_prints_expiries(tmp_path: Path) -> None:
    async with LocalCluster() as cluster, await cluster.client() as client:
        (path := tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        program = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "quorumcache.cli", "watch", "--cluster", str(path), "--expired"),
            stdout=asyncio.subprocess.PIPE,
        )
        assert program.stdout is not None
        first = asyncio.create_task(program.stdout.readline())
        while not first.done():
            await client.set("k", b"v", ttl=0.3)
            await asyncio.wait([first], timeout=0.1)
        await program.stdout.readuntil(b"expired k\n")
        program.send_signal(signal.SIGINT)
        assert await program.wait() == 0
