"""A gateway listens on a Unix socket, and shares its connections among several processes."""

import asyncio
import os
import signal
import socket
import sys
import tempfile
from collections.abc import Iterator
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from redis.asyncio import Redis

from quorumcache.client import Client
from quorumcache.core.config import to_toml
from quorumcache.files.key_files import write_key_file
from quorumcache.gateway.redis.lua.scripting import Scripts
from quorumcache.testing import LocalCluster
from tests.support.redis_gateway import WITH_EXACT, refused, serving

pytestmark = pytest.mark.asyncio(loop_scope="module")
SPACES = WITH_EXACT


@pytest.fixture
def path() -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as folder:  # `tmp_path` is too long for a socket.
        yield Path(folder) / "socket"


async def test_a_unix_socket_is_private_and_replaces_only_an_abandoned_one(client: Client, path: Path) -> None:
    with socket.socket(socket.AF_UNIX) as crashed:
        crashed.bind(str(path))
    async with serving(client, unix_socket=path), Redis(unix_socket_path=str(path)) as r:
        with pytest.raises(OSError, match="in use"):
            await serving(client, unix_socket=path).__aenter__()
        assert (await r.incr("by socket"), os.lstat(path).st_mode & 0o777) == (1, 0o600)
    with open(path, "x"), pytest.raises(OSError, match="in use"):  # noqa: ASYNC230
        await serving(client, unix_socket=path).__aenter__()


async def test_processes_share_their_scripts(tmp_path: Path) -> None:
    first, second, third = (Scripts(lambda source: None, tmp_path) for _ in range(3))
    sha = first.load(b"return 1")
    assert second.get(sha.upper()) == b"return 1"
    second.clear()
    assert (sha in third, b"../" + sha[3:] in third) == (False, False)


@pytest.mark.slow
@pytest.mark.parametrize(("victim", "number", "code"), [("parent", 15, 0), ("parent", 9, -9), ("worker", 9, 8)])
async def test_processes_share_the_connections_and_end_together(
    cluster: LocalCluster, path: Path, victim: str, number: int, code: int
) -> None:
    (path.parent / "cluster.toml").write_text(to_toml(cluster.signed))
    write_key_file(path.parent / "key", cluster.writers["default"], role="writer")
    options = ["-c", ".", "-k", "key", "--port", "0", "--unix-socket", path, "--processes", "2"]
    parent = await asyncio.create_subprocess_exec(
        *(sys.executable, "-m", "quorumcache.cli", "gateway", *options),
        cwd=path.parent,
        env=os.environ | {"TMPDIR": str(path.parent)},
        stderr=asyncio.subprocess.PIPE,
        start_new_session=True,
    )
    assert parent.stderr is not None
    async with AsyncExitStack() as stack:
        stack.callback(lambda: parent.returncode is None and os.killpg(parent.pid, signal.SIGKILL))
        while b"Serving" not in (line := await parent.stderr.readline()):
            assert line
        a = await stack.enter_async_context(Redis(host="127.0.0.1", port=int(line.rpartition(b":")[2])))
        b = await stack.enter_async_context(Redis(unix_socket_path=str(path)))
        workers = {(await r.info())["process_id"] for r in (a, b)}
        assert (len(workers), await a.client_id() != await b.client_id()) == (2, True)
        sha = await a.script_load("return redis.call('incr', KEYS[1])")
        assert [await r.evalsha(sha, 1, str(path)) for r in (b, a)] == [1, 2]
        with refused("several processes"):
            await a.config_set("maxmemory-policy", "noeviction")
        os.kill(parent.pid if victim == "parent" else workers.pop(), number)
        log = await parent.stderr.read()  # This ends when no process is left.
        assert (await parent.wait(), b"Traceback" in log) == (code, False), log
