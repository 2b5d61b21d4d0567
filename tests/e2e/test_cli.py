"""`quorumcache up` with real processes, and the commands that use a cluster, typed as a first-time user types them."""

import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from urllib.request import urlopen

import pytest
import redis
from typer.testing import CliRunner

from quorumcache.cli import exit_codes
from quorumcache.cli.app import app
from quorumcache.core.config import NamespaceInfo
from quorumcache.files.founding import found_cluster, read_cluster_file
from quorumcache.net.serving.http_server import free_ports
from tests.support.processes import WAIT_S_MAX, children_of, wait_for_end

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="signals are POSIX")


def started(directory: Path) -> subprocess.Popen[str]:
    """Run `quorumcache up` in a directory, and return when the cluster is up."""
    process = subprocess.Popen(
        [sys.executable, "-m", "quorumcache.cli", "up", "--directory", str(directory)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert process.stdout is not None
    said = []
    for line in process.stdout:
        said.append(line)
        if "Logs are in" in line:
            return process
    raise AssertionError("".join(said))


class Up:
    """A running cluster, and the command line with its environment."""

    def __init__(self, directory: Path, process: subprocess.Popen[str]) -> None:
        self.directory = directory
        self.process = process
        self.environment = dict(re.findall(r"export (\w+)=(\S+)", (directory / "env.sh").read_text()))

    def run(self, *arguments: str, given: bytes | None = None) -> tuple[int, bytes, str]:
        """Run a command. Return its exit code, standard output and standard error."""
        result = CliRunner().invoke(
            app, list(arguments), input=given, env={**self.environment, "COLUMNS": "120"}, catch_exceptions=False
        )
        return result.exit_code, result.stdout_bytes, result.stderr


@pytest.fixture(scope="module")
def up(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Up]:
    directory = tmp_path_factory.mktemp("up")
    # Found the cluster here, because `up` would not create the encrypted namespace that only writers may read.
    closed = NamespaceInfo("private", encryption="client", hide_keys=True, readers=("*",))
    addresses = [f"127.0.0.1:{port}" for port in free_ports(4)]
    spaces = (NamespaceInfo("default"), closed)
    # There is a second writer's key. `up` takes the key of the first writer.
    writers = ("default", "another")
    found_cluster(addresses=addresses, namespaces=spaces, writers=writers, max_skew_us=100_000).write(directory)
    process = started(directory)
    children = children_of(process)
    try:
        assert len(children) == 8  # Four nodes, HTTP, Redis, the agent, and the dashboard.
        yield Up(directory, process)
        process.send_signal(signal.SIGTERM)
        assert process.wait(WAIT_S_MAX) == 0
        wait_for_end(children)
    finally:
        process.kill()
        process.wait()
        assert process.stdout is not None
        process.stdout.close()


def test_set_get_and_verify_a_proof(up: Up, tmp_path: Path) -> None:
    proof = str(tmp_path / "proof")
    assert up.run("set", "hello", "world", "--ttl", "60")[:2] == (exit_codes.EXIT_OK, b"")
    assert up.run("get", "hello", "--proof", proof)[:2] == (exit_codes.EXIT_OK, b"world")
    code, output, _ = up.run("verify", proof, "--cluster", up.environment["QUORUMCACHE_CLUSTER"])
    assert code == exit_codes.EXIT_OK
    assert b"hello in namespace default" in output
    assert up.run("verify", "--value", proof)[:2] == (exit_codes.EXIT_OK, b"world")
    data = bytearray(Path(proof).read_bytes())
    data[len(data) // 2] ^= 1
    Path(proof).write_bytes(data)
    assert up.run("verify", proof)[0] == exit_codes.EXIT_INVALID
    assert up.run("delete", "hello")[0] == exit_codes.EXIT_OK
    code, output, said = up.run("get", "hello")
    assert (code, output) == (exit_codes.EXIT_NOT_FOUND, b"")
    assert "no key 'hello'" in said


def test_any_bytes_go_in_by_standard_input_and_come_out_the_same(up: Up) -> None:
    value = bytes(range(256)) + b"\n"
    assert up.run("set", "bytes", "-", given=value)[0] == exit_codes.EXIT_OK
    assert up.run("get", "bytes")[:2] == (exit_codes.EXIT_OK, value)
    code, _, said = up.run("set", "bytes", "-", given=bytes((64 << 20) + 1))
    assert code == exit_codes.EXIT_MISUSE
    assert "67108864" in said
    assert up.run("get", "bytes")[1] == value


def test_keys_are_listed_and_deleted_by_prefix(up: Up) -> None:
    names = [b"list:%d" % i for i in range(12)] + ["list:é".encode()]
    for name in names:
        assert up.run("set", os.fsdecode(name), "v")[0] == exit_codes.EXIT_OK
    code, out, _ = up.run("keys", "list:")
    assert code == exit_codes.EXIT_OK
    assert sorted(out.splitlines()) == sorted(names)
    code, out, _ = up.run("keys", "list:", "--limit", "5", "--null")
    assert (code, out.count(b"\0"), set(out.split(b"\0")) <= {*names, b""}) == (exit_codes.EXIT_OK, 5, True)
    code, _, said = up.run("delete", "--prefix", "list:1")
    assert (code, said) == (exit_codes.EXIT_OK, "Deleted 3 keys.\n")
    assert len(up.run("keys", "list:")[1].splitlines()) == 10
    assert up.run("set", "two\nlines", "v")[0] == exit_codes.EXIT_OK
    assert up.run("keys", "two")[1] == b"two\\nlines\n"
    assert up.run("keys", "two", "--null")[1] == b"two\nlines\0"
    assert up.run("keys", "nothing begins so") == (exit_codes.EXIT_OK, b"", "")
    for wrong in (["delete"], ["delete", "k", "--prefix", "p"], ["delete", "--prefix", ""], ["keys", "k" * 1025]):
        assert up.run(*wrong)[0] == exit_codes.EXIT_MISUSE, wrong
    assert up.run("delete", "--prefix", "list:")[0] == exit_codes.EXIT_OK


def test_a_private_namespace_needs_the_right_key_and_the_data_keys(up: Up, tmp_path: Path) -> None:
    data_keys = str(tmp_path / "data.keys")
    assert up.run("keygen", data_keys, "--role", "data")[0] == exit_codes.EXIT_OK
    private = ["-n", "private", "--data-keys", data_keys]
    assert up.run("set", "secret", "value", *private)[0] == exit_codes.EXIT_OK
    assert up.run("get", "secret", *private)[:2] == (exit_codes.EXIT_OK, b"value")
    code, _, said = up.run("get", "secret", "-n", "private")
    assert code == exit_codes.EXIT_MISUSE
    assert "--data-keys" in said
    code, _, said = up.run("keys", *private)
    assert code == exit_codes.EXIT_MISUSE
    assert "hide the keys" in said  # This shows that the data keys were accepted.
    up.environment["QUORUMCACHE_KEY"], kept = "", up.environment["QUORUMCACHE_KEY"]
    try:
        assert up.run("get", "secret", *private)[:2] == (exit_codes.EXIT_OK, b"value")  # The key is beside the file.
        far_from_keys = shutil.copy(up.environment["QUORUMCACHE_CLUSTER"], tmp_path / "copy.toml")
        code, _, said = up.run("get", "secret", *private, "--cluster", str(far_from_keys))
    finally:
        up.environment["QUORUMCACHE_KEY"] = kept
    assert code == exit_codes.EXIT_DENIED
    assert "a client without a key has no right to read" in said
    others = str(tmp_path / "others.keys")
    assert up.run("keygen", others, "--role", "data")[0] == exit_codes.EXIT_OK
    # With other data keys, the key has another hidden name, so it is not found.
    assert up.run("get", "secret", "-n", "private", "--data-keys", others)[0] == exit_codes.EXIT_NOT_FOUND


@pytest.mark.parametrize(
    "command",
    [["set", "", "v"], ["get", "k" * 1025], ["set", "k", "v", "--ttl", "nan"], ["set", "k", "v", "--ttl", "0"]],
)
def test_keys_and_ttls_out_of_bounds_are_misuse(up: Up, command: list[str]) -> None:
    assert up.run(*command)[0] == exit_codes.EXIT_MISUSE


def test_commands_work_while_a_killed_node_is_restarted(up: Up) -> None:
    assert up.run("set", "kept", "value")[0] == exit_codes.EXIT_OK
    code, output, _ = up.run("status", "--json")
    told = json.loads(output)
    assert code == exit_codes.EXIT_OK
    assert [node["reachable"] for node in told["nodes"]] == [True] * 4
    before = set(children_of(up.process))
    victim = next(each for each in before if b"\0n2\0" in Path(f"/proc/{each}/cmdline").read_bytes())
    os.kill(victim, signal.SIGKILL)
    assert up.run("get", "kept")[:2] == (exit_codes.EXIT_OK, b"value")
    end_s = time.monotonic() + WAIT_S_MAX
    while not (set(children_of(up.process)) - before and up.run("status")[1].count(b" down") == 0):
        assert time.monotonic() < end_s
        time.sleep(0.1)


def test_up_serves_http_beside_its_nodes(up: Up) -> None:
    arguments = [Path(f"/proc/{each}/cmdline").read_bytes().split(b"\0") for each in children_of(up.process)]
    http = next(words for words in arguments if b"http" in words)
    port = int(http[http.index(b"--port") + 1])
    with urlopen(f"http://127.0.0.1:{port}/healthz", timeout=60) as response:
        assert json.load(response) == {"ok": True}


def redis_client(process: subprocess.Popen[str]) -> redis.Redis:
    """Return a client of the Redis gateway that runs beside the nodes."""
    arguments = [Path(f"/proc/{each}/cmdline").read_bytes().split(b"\0") for each in children_of(process)]
    gateway = next(words for words in arguments if b"gateway" in words)
    return redis.Redis(port=int(gateway[gateway.index(b"--port") + 1]))


def test_up_serves_redis_clients_beside_its_nodes(up: Up) -> None:
    with redis_client(up.process) as connected:
        connected.set("by a redis client", "v", ex=60)
        assert up.run("get", "by a redis client")[:2] == (exit_codes.EXIT_OK, b"v")


def test_incr_works_at_once_on_a_new_cluster_and_killing_the_up_command_ends_its_children(tmp_path: Path) -> None:
    process = started(tmp_path)
    try:
        children = children_of(process)
        assert len(children) in (7, 8)  # The path may be too long for the agent's socket.
        with redis_client(process) as connected:
            assert [connected.incr("visits"), connected.incr("visits")] == [1, 2]
            assert Up(tmp_path, process).run("get", "visits", "--namespace", "exact")[:2] == (exit_codes.EXIT_OK, b"2")
    finally:
        process.kill()
        process.communicate()
    wait_for_end(children)


def test_strangers_do_not_use_up_the_descriptors_of_a_node(tmp_path: Path) -> None:
    """Many connections do not use up a node's file descriptors.

    The usual limit is low, so the node has to raise it.
    """
    command = 'ulimit -Sn 128 && exec "$0" -m quorumcache.cli up --directory "$1" --f 0 --no-http --no-redis --no-tls'
    process = subprocess.Popen(
        ["sh", "-c", command, sys.executable, str(tmp_path)],
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    assert process.stdout is not None
    try:
        assert any("Logs are in" in line for line in process.stdout)
        host, _, port = read_cluster_file(tmp_path).configuration.nodes[0].address.rpartition(":")
        with ExitStack() as stack:
            for _ in range(200):
                stack.enter_context(socket.create_connection((host, int(port)), timeout=WAIT_S_MAX))
            with urlopen(f"http://{host}:{port}/healthz", timeout=WAIT_S_MAX) as answer:
                assert json.load(answer) == {"ok": True}
    finally:
        process.send_signal(signal.SIGTERM)
        process.wait(WAIT_S_MAX)
        process.stdout.close()
