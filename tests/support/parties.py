"""Parties and single owners who work as the manual says: each in a directory, with commands and node processes."""

import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, chdir, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest
from typer.testing import CliRunner

from quorumcache import Client
from quorumcache.cli.app import app
from quorumcache.core.config import Configuration, SignedConfiguration, amend, parse_toml, to_toml
from quorumcache.errors import ConfigurationError
from quorumcache.files.key_files import read_key_file
from quorumcache.files.signing import read_draft
from quorumcache.net.serving.http_server import free_ports
from quorumcache.wire.keys import SigningKey

NAMES = ("alice", "bob", "carol", "dave")
_START_S_MAX = 60
_given_ports: set[int] = set()


def run(directory: Path, *words: object, answer: str = "y") -> tuple[int, str]:
    """Run a command in a directory, and return its exit code and output."""
    with chdir(directory):
        environment = {"QUORUMCACHE_CLUSTER": ".", "QUORUMCACHE_KEY": None, "COLUMNS": "500"}
        result = CliRunner().invoke(app, [*map(str, words)], f"{answer}\n", environment, catch_exceptions=False)
    return result.exit_code, result.output


def ok(directory: Path, *words: object) -> str:
    code, output = run(directory, *words)
    assert code == 0, f"{words}: {output}"
    return output


def refusal(directory: Path, *words: object) -> str:
    code, output = run(directory, *words)
    assert code == 2, f"{words}: {output}"
    return output


def address() -> str:
    """Return a free address that no earlier call has returned."""
    while (port := free_ports(1)[0]) in _given_ports:
        pass
    _given_ports.add(port)
    return f"127.0.0.1:{port}"


def new_key(directory: Path, name: str, role: str = "writer") -> str:
    return re.findall(r"\b[0-9a-f]{64}\b", ok(directory, "keygen", name, "--role", role))[-1]


def new_party(root: Path, name: str) -> Path:
    (root / name).mkdir(parents=True, exist_ok=True)
    ok(root / name, "party", "new", name, "--address", address())
    return root / name / f"{name}.party"


def found(root: Path, more: str = "") -> str:
    """Found a cluster of four parties, with `more` at the end of the draft. Return its fingerprint."""
    ok(root, "party", "assemble", "--shards", 16, *[new_party(root, name) for name in NAMES])
    draft = root / "founding.toml"
    draft.write_text(draft.read_text() + more)
    for name in NAMES:
        ok(root / name, "party", "sign", draft)
    ok(root, "party", "finish", *(root / name / f"{name}.signed" for name in NAMES))
    for name in NAMES:
        shutil.copy(root / "cluster.toml", root / name)
    return read_draft(draft).configuration.fingerprint


def signed_draft(root: Path, *words: object, signers: tuple[str, ...] = NAMES[:3]) -> Path:
    """Let the first signer draft a change, and all sign it."""
    ok(root / signers[0], "admin", *words)
    draft = root / signers[0] / "next.toml"
    for name in signers:
        ok(root / name, "admin", "sign", draft, "--key", f"keys/admin-{name}.key")
    return draft


def change(root: Path, *words: object, signers: tuple[str, ...] = NAMES[:3]) -> None:
    """Apply a change to running nodes. All signers fetch it."""
    signed_draft(root, *words, signers=signers)
    ok(root / signers[0], "admin", "apply", "--no-wait")
    for name in signers[1:]:
        ok(root / name, "admin", "fetch", "--timeout", 2)


def change_while_stopped(root: Path, *words: object, signers: tuple[str, ...] = NAMES[:3]) -> None:
    draft = signed_draft(root, *words, signers=signers)
    for keys in root.glob("*/keys"):
        shutil.copy(draft, keys.parent / "cluster.toml")
    draft.unlink()


def full_stop(root: Path, shards: int) -> None:
    """Change the number of shards, as the manual says."""
    text = (root / "alice/cluster.toml").read_text()
    (root / "alice/edited.toml").write_text(re.sub(r"shards = \d+", f"shards = {shards}", text))
    ok(root / "alice", "admin", "draft", "edited.toml")
    for name in NAMES[:3]:
        ok(root / name, "admin", "sign", root / "alice/next.toml", "--key", f"keys/admin-{name}.key", "--stopped")
    for name in NAMES[:3]:
        shutil.copy(root / "alice/next.toml", root / name / "cluster.toml")
    (root / "alice/next.toml").unlink()


def signed_by(config: Configuration, *keys: SigningKey) -> SignedConfiguration:
    message = SignedConfiguration(config).signed_message
    return SignedConfiguration(config, tuple((key.public, key.sign(message)) for key in keys))


def daves_key(root: Path) -> SigningKey:
    return read_key_file(root / "dave/keys/admin-dave.key", role="admin")


def takeover(root: Path, config: Configuration | None = None) -> str:
    """Return a successor of `config`, or of the first epoch, whose only administrator and signer is Dave."""
    key = daves_key(root)
    before = config or read_draft(root / "cluster.toml").configuration
    return to_toml(signed_by(amend.successor_of(before, admins=(key.public,), admin_names=(), admins_needed=1), key))


def with_daves_signature(root: Path, draft: Path) -> str:
    """Return a draft with Dave's signature added, whatever his record says."""
    signed = read_draft(draft)
    own = signed_by(signed.configuration, daves_key(root))
    return to_toml(replace(signed, signatures=signed.signatures + own.signatures))


def believes(directory: Path, text: str) -> bool:
    """Install a cluster file, and return whether commands and programs then run under it."""
    (directory / "cluster.toml").write_text(text)
    code, output = run(directory, "admin", "show")
    if code:
        with pytest.raises(ConfigurationError, match="does not descend"):
            Client(directory)
    return code == 0 and f"digest {parse_toml(text).configuration.digest.hex()}" in output


def init(root: Path, name: str = "own", count: int = 4) -> Path:
    """Create a single owner's cluster."""
    addresses = ",".join(address() for _ in range(count))
    ok(root, "init", name, "--f", (count - 1) // 3, "--nodes", count, "--addresses", addresses)
    return root / name


def own_change(own: Path, *words: object, keys: tuple[str, ...] = ("keys/admin.key",), runs: bool = False) -> None:
    """Draft and sign a change. Apply it if the cluster `runs`. Otherwise replace the cluster file."""
    ok(own, "admin", *words)
    for key in keys:
        ok(own, "admin", "sign", "--key", key, *([] if runs else ["--stopped"]))
    if runs:
        ok(own, "admin", "apply", "--no-wait")
    else:
        (own / "next.toml").replace(own / "cluster.toml")


def machine(directory: Path, name: str) -> Path:
    """Move a node's key and record to a directory of its own, which gets no cluster.trusted."""
    (keys := directory.parent / f"machine-{name}" / "keys").mkdir(parents=True)
    for suffix in ("key", "seals"):
        shutil.move(directory / f"keys/node-{name}.{suffix}", keys)
    shutil.copy(directory / "cluster.toml", keys.parent)
    return keys.parent


class Node:
    """The process of a node, and its log."""

    def __init__(self, process: subprocess.Popen[bytes], log: Path) -> None:
        self.process = process
        self.log = log

    def logs(self, text: str) -> bool:
        """Wait until the node logs `text` or exits. Return whether it has logged it."""
        end_s = time.monotonic() + _START_S_MAX
        while self.process.poll() is None and text not in self.log.read_text():
            assert time.monotonic() < end_s, self.log.read_text()
            time.sleep(0.05)
        return text in self.log.read_text()

    def epoch(self) -> int:
        """Return the epoch in which the node starts, or 0 if it refuses its cluster file."""
        if self.logs("listens on"):
            return int(re.findall(r"epoch (\d+),", self.log.read_text())[0])
        assert "does not descend" in self.log.read_text()
        return 0

    def stop(self) -> None:
        self.process.terminate()
        self.process.wait()


@contextmanager
def node(directory: Path, name: str, *options: str) -> Iterator[Node]:
    words = [sys.executable, "-m", "quorumcache.cli", "node", "--cluster", ".", "--name", name, *options]
    with (log := directory / f"{name}.log").open("w") as opened:
        started = Node(subprocess.Popen(words, cwd=directory, stderr=opened), log)
    try:
        yield started
    finally:
        started.stop()


def start_epoch(directory: Path, name: str) -> int:
    with node(directory, name) as started:
        return started.epoch()


def starts_with(directory: Path, name: str, text: str) -> int:
    (directory / "cluster.toml").write_text(text)
    return start_epoch(directory, name)


@contextmanager
def nodes(places: dict[str, Path]) -> Iterator[None]:
    with ExitStack() as stack:
        started = [stack.enter_context(node(directory, name)) for name, directory in places.items()]
        assert all(each.epoch() for each in started)
        yield


def running(root: Path) -> AbstractContextManager[None]:
    """Run the nodes of all parties except Dave."""
    return nodes({name: root / name for name in NAMES[:3]})
