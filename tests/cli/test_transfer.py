"""`quorumcache import` and `export` as a user runs them."""

import asyncio
import signal
import stat
import subprocess
import sys
from contextlib import aclosing
from pathlib import Path

import pytest

from quorumcache.core.config import to_toml
from quorumcache.files.key_files import write_key_file
from quorumcache.ops.transfer.address import parse_url
from quorumcache.testing import LocalCluster
from tests.support.command_line import run
from tests.support.real_redis import SERVER, Connection, real_redis
from tests.support.redis_gateway import WITH_EXACT
from tests.support.transfers import SAMPLE, Peer

needs_redis = pytest.mark.skipif(SERVER is None, reason="there is no redis-server to import from")


@pytest.mark.parametrize(
    ("url", "parts"),
    [
        ("redis://cache", ("cache", 6379, b"", b"", None)),
        ("rediss://ann:p%2F@ss@[::1]:7000/2", ("::1", 7000, b"ann", b"p/@ss", 2)),
        ("unix://:pass@/run/redis.sock?db=4", ("/run/redis.sock", None, b"", b"pass", 4)),
    ],
)
def test_addresses(url: str, parts: tuple[object, ...]) -> None:
    found = parse_url(url)
    assert (found.host, found.port, found.user, found.password, found.database) == parts
    assert (found.tls is not None) == url.startswith("rediss")


@pytest.mark.parametrize(
    ("arguments", "advice"),
    [
        (["http://:s3cret@host"], "is not like redis://"),
        (["redis://:s3cret/more@host"], "%2F"),
        (["redis://host?password=s3cret"], "only db=NUMBER"),
        (["user:s3cret@host:6379", "--dry-run"], "write redis://HOST:PORT"),
        (["dump.rdb", "--follow"], "needs a running server"),
        (["dump.rdb", "--dry-run", "--overwrite"], "write nothing"),
        (["dump.rdb", "--select", "0=16"], "has no database 16"),
        (["dump.rdb", "--select", "one"], "is not like 3"),
        (["redis://host", "--tls-ca", "ca.pem"], "rediss://"),
        (["dump.rdb"], "which cluster?"),
    ],
)
def test_wrong_use_gets_advice_without_the_password(arguments: list[str], advice: str) -> None:
    code, output = run("import", *arguments)
    assert (code, advice in output, "s3cret" in output) == (2, True, False), output


@needs_redis
def test_a_dry_run_needs_no_cluster_and_takes_the_password_from_the_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with real_redis() as path, Connection(path) as source:
        source.ask(b"MSET", b"key", b"value", b"\x1b[2J" * 300, b"value")
        source.ask(b"CONFIG", b"SET", b"requirepass", b"s3cret")
        code, output = run("import", f"unix://{path}", "--dry-run")
        assert (code, "--password-file" in output) == (2, True)
        monkeypatch.setenv("REDISCLI_AUTH", "s3cret")
        code, output = run("import", f"unix://{path}", "--dry-run")
    assert code == 8
    assert 'Cannot move: database 0, key "\\x1b[2J' in output
    assert "Keys that can move: 1 with 8 B, 1 of type string" in output


@needs_redis
@pytest.mark.thorough
async def test_follow_switch_and_go_back(tmp_path: Path) -> None:
    async def start(*arguments: str) -> asyncio.subprocess.Process:
        options = ("-c", str(tmp_path), "-k", str(tmp_path / "writer.key"))
        command = (sys.executable, "-m", "quorumcache.cli", *arguments, *options)
        return await asyncio.create_subprocess_exec(*command, stdout=subprocess.PIPE)

    with real_redis() as path:
        async with LocalCluster(tls=False, namespaces=WITH_EXACT) as cluster, aclosing(Peer(path)) as source:
            (tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
            write_key_file(tmp_path / "writer.key", cluster.writers["default"], role="writer")
            await source.run(SAMPLE)
            settings = await source("CONFIG", "GET", "*")
            follower = await start("import", f"unix://{path}", "--follow")
            assert follower.stdout is not None
            try:
                assert b"Ctrl-C" in await follower.stdout.readline()
                await source.run([("DEL", "text"), ("LPOP", "list"), ("XACK", "stream", "workers", "2-1")])
            finally:
                follower.send_signal(signal.SIGINT)
                output, _ = await follower.communicate()
            wanted = await source.contents()
            assert (follower.returncode, output.splitlines()[-1]) == (0, b"Equal: %d" % len(wanted))
            assert sorted(await source("CONFIG", "GET", "*")) == sorted(settings)

            await source("FLUSHALL")
            exporter = await start("export", str(file := tmp_path / "keys.resp"))
            await exporter.communicate()
            assert (exporter.returncode, stat.S_IMODE(file.stat().st_mode)) == (0, 0o600)
            reader, writer = await asyncio.open_unix_connection(path)
            writer.write(file.read_bytes() + b"QUIT\r\n")
            await reader.read()
            writer.close()
            assert await source.contents() == wanted
