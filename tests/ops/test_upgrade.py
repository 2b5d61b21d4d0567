"""A cluster of a released commit is upgraded node by node, while old and new clients use it."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from quorumcache.cli import exit_codes
from quorumcache.net.http_server import free_ports
from tests.support.command_line import run

OLDEST_COMMIT = "1330996"
LATER_COMMITS = (
    "84f6b815",
    "7996843f",
    "d0320b9b",
    "848b614f",
    "6aec8d87",
    "583072fa",
    "29cc5e7f",
    "9e4b54ff",
    "70529ee3",
    "1bd6b900",
)
LAST_WITHOUT_TOMBSTONES = "6aec8d87"
#: Old clients reconnect to a restarted node within this time. The test sleeps that long, because old nodes do not
#: report their number of clients to `admin wait`.
RECONNECT_S = 5
NEW = Path(__file__).parents[2]
WORN = Path(__file__).with_name("upgrade_worn.py")
READER = Path(__file__).with_name("upgrade_reader.py")
WORKER = Path(__file__).with_name("upgrade_worker.py")


@pytest.fixture
def old(commit: str, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a directory with the package of `commit`."""
    archive = subprocess.run(["git", "archive", commit, "quorumcache"], cwd=NEW, capture_output=True)
    if archive.returncode:
        pytest.skip(f"this checkout does not have commit {commit}: git fetch --unshallow")
    directory = tmp_path_factory.mktemp("old")
    subprocess.run(["tar", "-x"], cwd=directory, input=archive.stdout, check=True)
    return directory


@contextmanager
def _python(code: Path, *arguments: object, stderr: int | None = None) -> Iterator[subprocess.Popen[str]]:
    """Run Python with the package in the directory `code`."""
    with subprocess.Popen(
        [sys.executable, *map(str, arguments)],
        cwd=code,
        env={**os.environ, "PYTHONPATH": str(code)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=stderr,
        text=True,
    ) as process:
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("commit", [LAST_WITHOUT_TOMBSTONES])
def test_no_version_reads_a_value_that_is_revoked_before_during_or_after_an_upgrade(old: Path, tmp_path: Path) -> None:
    cluster, keys = tmp_path / "c", tmp_path / "c/keys"

    def command(code: Path, *arguments: object) -> tuple[int, str]:
        if code == NEW:
            status, output = run(*arguments, "--cluster", cluster)
            return status, " ".join(output.split())
        words = ("-m", "quorumcache.cli", *arguments, "--cluster", cluster)
        with _python(code, *words, stderr=subprocess.STDOUT) as process:
            output = " ".join(process.communicate(timeout=120)[0].split())
            return process.returncode, output

    def succeeds(code: Path, *arguments: object) -> str:
        status, output = command(code, *arguments)
        assert status == exit_codes.EXIT_OK, output
        return output

    def start(code: Path, name: str) -> subprocess.Popen[str]:
        options = ("--cluster", cluster, "--name", name, "--storage", "sqlite", "--data-dir", tmp_path / name)
        return stack.enter_context(_python(code, "-m", "quorumcache.cli", "node", *options))

    def ask(process: subprocess.Popen[str], line: str) -> str:
        print(line, file=process.stdin, flush=True)
        return process.stdout.readline().strip()

    def revoke(code: Path, writer: str, *options: str) -> str:
        assert [ask(reader, writer) for reader in readers.values()] == ["value value"] * 2
        output = succeeds(code, "admin", "revoke-writer", writer, *options)
        succeeds(code, "admin", "sign", "--yes", "--key", keys / "admin.key")
        succeeds(code, "admin", "apply")
        assert ask(readers[NEW], writer) == "none none"
        return output

    writers, addresses = ("before", "during", "after"), ",".join(f"127.0.0.1:{port}" for port in free_ports(4))
    spaces = "default,c:counter,m:map,s:siblings,exact:exact"
    options = (
        "--addresses",
        addresses,
        "--shards",
        16,
        "--namespaces",
        spaces,
        "--writers",
        f"default,{','.join(writers)}",
    )
    with _python(old, "-m", "quorumcache.cli", "init", cluster, *options) as init:
        assert init.wait(60) == 0
    with ExitStack() as stack:
        nodes = {name: start(old, name) for name in ("n0", "n1", "n2", "n3")}
        succeeds(NEW, "admin", "wait", "--timeout", 90)
        for writer in writers:
            succeeds(old, "set", writer, "value", "--namespace", "exact", "--key", keys / f"writer-{writer}.key")
        versions = {old: "old", NEW: "new"}
        readers = {code: stack.enter_context(_python(code, READER, cluster, name)) for code, name in versions.items()}
        revoke(old, "before")
        assert ask(readers[old], "before") == "none none"
        for name, node in nodes.items():
            node.terminate()
            assert node.wait(30) == 0
            start(NEW, name)
            succeeds(NEW, "admin", "wait", "--timeout", 90)
            time.sleep(RECONNECT_S)
            if name == "n1":
                assert "suits old versions, because of n2, n3" in revoke(NEW, "during")
                assert ask(readers[old], "during") == "none none"
        assert "protocol 7" in revoke(NEW, "after", "--no-old-versions")
        assert "value" not in (answer := ask(readers[old], "after")).split()
        assert "upgrade" in answer
        assert [ask(readers[NEW], writer) for writer in writers] == ["none none"] * 3
        succeeds(NEW, "set", "after", "again", "--namespace", "exact", "--key", keys / "writer-default.key")
        assert ask(readers[NEW], "after") == "again again"


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize(
    ("commit", "storage"),
    [(OLDEST_COMMIT, "sqlite"), (OLDEST_COMMIT, "memory"), *((each, "sqlite") for each in LATER_COMMITS)],
)
def test_no_call_fails_and_no_key_is_lost_in_a_rolling_upgrade(
    old: Path, tmp_path: Path, storage: str, commit: str
) -> None:
    cluster = tmp_path / "c"

    def command(*arguments: object) -> None:
        code, output = run(*arguments, "--cluster", cluster)
        assert code == exit_codes.EXIT_OK, output

    def change(*arguments: object) -> None:
        command("admin", *arguments)
        command("admin", "sign", "--yes", "--key", cluster / "keys/admin.key")
        command("admin", "apply")

    def start(code: Path, name: str) -> subprocess.Popen[str]:
        disk = ("--storage", "sqlite", "--data-dir", tmp_path / name) if storage == "sqlite" else ()
        node = _python(code, "-m", "quorumcache.cli", "node", "--cluster", cluster, "--name", name, *disk)
        return stack.enter_context(node)

    def run_with(code: Path, *arguments: object) -> None:
        with _python(code, *arguments) as process:
            assert process.wait(180) == 0

    def check_workers() -> None:
        """Wait until each worker has done another round, with the package that it is meant to use."""
        for code, worker in workers.items():
            print(file=worker.stdin, flush=True)
            assert worker.stdout.readline().strip() == str(code / "quorumcache/__init__.py")

    addresses = ",".join(f"127.0.0.1:{port}" for port in free_ports(4))
    options = (
        "--addresses",
        addresses,
        "--shards",
        16,
        "--namespaces",
        "default,c:counter,m:map,s:siblings,exact:exact",
    )
    with _python(old, "-m", "quorumcache.cli", "init", cluster, *options) as init:
        assert init.wait(60) == 0
    with ExitStack() as stack:
        nodes = {name: start(old, name) for name in ("n0", "n1", "n2", "n3")}
        command("admin", "wait", "--timeout", 90)
        run_with(old, WORN, cluster, "wear")
        workers = {
            code: stack.enter_context(_python(code, WORKER, cluster, name))
            for code, name in ((old, "old"), (NEW, "new"))
        }
        check_workers()
        for name, node in nodes.items():
            node.terminate()
            assert node.wait(30) == 0
            check_workers()  # With one node down, each quorum needs the other three, old or new.
            start(NEW, name)
            command("admin", "wait", "--timeout", 90)
            time.sleep(RECONNECT_S)
            if name == "n1":
                change("add-namespace", "between")
            check_workers()
        command("backup", tmp_path / "backup")
        command("verify", tmp_path / "backup")
        if commit == OLDEST_COMMIT:
            command("admin", "accept-loss")
            command("admin", "sign", "--yes", "--key", cluster / "keys/admin.key")
            assert "the 1 older clients" in " ".join(run("admin", "apply", "--cluster", cluster)[1].split())
            command("admin", "withdraw", "--deleted", "--yes", "--key", cluster / "keys/admin.key")
        for worker in workers.values():
            worker.stdin.close()
            assert worker.wait(60) == 0
        run_with(NEW, WORN, cluster, "heal")
        run_with(old, WORN, cluster, "use")
        change("add-namespace", "later")
        command("get", "old quiet 0")
        with _python(old, "-m", "quorumcache.cli", "get", "new quiet 7", "--cluster", cluster) as get:
            assert get.communicate(timeout=60)[0].strip() == "7"
        if commit != OLDEST_COMMIT:
            return
        change("accept-loss")
        get_old = ("-m", "quorumcache.cli", "get", "k", "--cluster", cluster / "cluster-epoch-1.toml")
        with _python(old, *get_old, stderr=subprocess.STDOUT) as get:
            assert "upgrade the client" in " ".join(get.communicate(timeout=60)[0].split())
