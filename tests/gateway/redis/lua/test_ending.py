"""A gateway that waits for an endless script obeys signals, and leaves no process behind."""

import asyncio
import signal
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from quorumcache.core.config import to_toml
from quorumcache.testing import LocalCluster
from tests.support.redis_gateway import Raw, words

pytestmark = [pytest.mark.thorough, pytest.mark.skipif(sys.platform != "linux", reason="needs /proc")]


def family_of(pid: int) -> list[int]:
    children = [int(word) for each in Path(f"/proc/{pid}/task").glob("*/children") for word in each.read_text().split()]
    return [pid, *(each for child in children for each in family_of(child))]


def is_lua_worker(pid: int) -> bool:
    return b"lua_worker" in Path(f"/proc/{pid}/cmdline").read_bytes()


def state_of(pid: int) -> str:
    """Return R for a running process, and Z for one that has ended."""
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0]
    return "Z"


@pytest.mark.parametrize(
    ("processes", "number"), [(1, signal.SIGTERM), (1, signal.SIGKILL), (2, signal.SIGTERM), (2, signal.SIGKILL)]
)
async def test_a_signal_ends_the_gateway_and_its_busy_worker(tmp_path: Path, processes: int, number: int) -> None:
    async with LocalCluster(tls=False) as cluster:
        (tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        options = [
            "-c",
            str(tmp_path),
            "--read-only",
            "--port",
            "0",
            "--script-timeout",
            "60",
            f"--processes={processes}",
        ]
        gateway = await asyncio.create_subprocess_exec(
            sys.executable, "-m", "quorumcache.cli", "gateway", *options, stderr=asyncio.subprocess.PIPE
        )
        assert gateway.stderr is not None
        try:
            while b"Serving" not in (line := await gateway.stderr.readline()):
                assert line
            client = await Raw.open(int(line.rpartition(b":")[2]))
            assert await client.line(words(b"EVAL", b"return 1", b"0")) == b":1"
            family = family_of(gateway.pid)
            assert len(family) == (2 if processes == 1 else 4)
            (worker,) = (pid for pid in family if is_lua_worker(pid))
            client.writer.write(words(b"EVAL", b"while true do end", b"0") * 20)
            async with asyncio.timeout(30):
                await asyncio.sleep(0.3)
                while state_of(worker) != "R":  # noqa: ASYNC110 - no event tells this
                    await asyncio.sleep(0.02)
                gateway.send_signal(number)
                assert await gateway.wait() == (0 if number == signal.SIGTERM else -number)
                while set(map(state_of, family)) != {"Z"}:  # noqa: ASYNC110
                    await asyncio.sleep(0.02)
            assert b"Traceback" not in await gateway.stderr.read()
            await client.close()
        finally:
            with suppress(ProcessLookupError):
                gateway.kill()
            await gateway.wait()
