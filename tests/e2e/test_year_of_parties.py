"""Parties live through a year with real nodes, while Dave mails forged and old files after each change."""

import shutil
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path

import pytest

from quorumcache import PermissionDenied, SyncClient
from quorumcache.core.config import Configuration, parse_toml, to_toml
from quorumcache.files.signing import read_draft
from tests.support.parties import (
    NAMES,
    Node,
    believes,
    daves_key,
    found,
    new_key,
    new_party,
    node,
    ok,
    refusal,
    run,
    signed_by,
    takeover,
)


class Year:
    """The parties' directories, their nodes, and all true cluster files so far."""

    def __init__(self, root: Path, stack: ExitStack) -> None:
        self.root = root
        self._stack = stack
        self.nodes: dict[str, Node] = {}
        #: The honest parties that read their mail.
        self.readers = ["alice", "bob", "carol"]
        self.history = [(root / "cluster.toml").read_text()]

    @property
    def config(self) -> Configuration:
        return parse_toml(self.history[-1]).configuration

    def start(self, *names: str) -> None:
        for name in names:
            options = ("--storage", "sqlite", "--data-dir", "data")
            self.nodes[name] = self._stack.enter_context(node(self.root / name, name, *options))

    def client(self, name: str, key: str = "", namespace: str = "exact") -> SyncClient:
        directory = self.root / name
        return SyncClient(
            directory, key=directory / (key or f"keys/writer-{name}.key"), namespace=namespace, timeout=60
        )

    def pin(self, name: str) -> None:
        """Let a party with a new directory get the cluster file from Dave, and its fingerprint from Alice."""
        directory = self.root / name
        fingerprint = ok(self.root / "alice", "admin", "trust").split()[4]
        (directory / "cluster.toml").write_text(takeover(self.root, self.config))
        refusal(directory, "admin", "trust", fingerprint)
        (directory / "cluster.toml").write_text(self.history[-1])
        ok(directory, "admin", "trust", fingerprint)

    def change(self, signers: str, *words: object) -> str:
        """Let all signers sign their own copies of Alice's draft. Return what the draft showed."""
        alice = self.root / "alice"
        shown = ok(alice, "admin", *words)
        for name in signers.split():
            shutil.copy(alice / "next.toml", self.root / name)
            ok(self.root / name, "admin", "sign", "--key", f"keys/admin-{name}.key")
            shutil.copy(self.root / name / "next.toml", alice / f"next-{name}.toml")
        ok(alice, "admin", "sign", "--key", "keys/admin-alice.key")
        ok(alice, "admin", "apply")
        self.history.append((alice / "cluster.toml").read_text())
        for name in {*signers.split(), *self.readers}:
            ok(self.root / name, "admin", "fetch", "--timeout", 2)
            assert not (self.root / name / "next.toml").exists()
        self.mail()
        return shown

    def mail(self) -> None:
        """Let each honest party install Dave's files. None counts, and `admin fetch` brings the true one back."""
        successor = takeover(self.root, self.config)
        forged = parse_toml(successor).configuration
        rival = replace(forged, epoch=self.config.epoch, previous=self.config.previous)
        forgeries = [successor, takeover(self.root, forged), to_toml(signed_by(rival, daves_key(self.root)))]
        for name in self.readers:
            directory = self.root / name
            (directory / f"cluster-epoch-{forged.epoch}.toml").write_text(successor)
            for text in (*forgeries, *self.history[:-1]):
                assert not believes(directory, text)
                code, output = run(directory, "admin", "trust")
                assert code == 2 or self.config.fingerprint in output
            ok(directory, "admin", "fetch", "--timeout", 2)
            assert read_draft(directory / "cluster.toml").configuration == self.config
        self._offer_to_a_node(forgeries)
        with self.client("bob") as client:
            assert client.get("contract") == b"signed"
            client.set(f"epoch {self.config.epoch}", b"written")

    def _offer_to_a_node(self, forgeries: list[str]) -> None:
        """Start a copy of Alice's node that has only its record, and no cluster.trusted."""
        place = self.root / "machines" / str(self.config.epoch)
        shutil.copytree(self.root / "alice/keys", place / "keys")
        for text in forgeries:
            (place / "cluster.toml").write_text(text)
            with node(place, "alice") as started:
                assert started.logs("does not descend") or started.logs("not the one that you signed")


@contextmanager
def writing(client: SyncClient) -> Iterator[None]:
    """Write without a pause while the block runs. A refused or failed write fails the test."""
    end = threading.Event()

    def write() -> int:
        count = 0
        while not end.wait(0.02):
            count += 1
            client.set("load", b"%d" % count)
        return count

    with client, ThreadPoolExecutor(1) as pool:
        written = pool.submit(write)
        try:
            yield
        finally:
            end.set()
        assert written.result() > 0


def is_denied(client: SyncClient) -> bool:
    with client:
        for call in (lambda: client.get("contract"), lambda: client.set("contract", b"void")):
            with pytest.raises(PermissionDenied):
                call()
    return True


@pytest.mark.slow
@pytest.mark.attack
@pytest.mark.timeout(900)
def test_four_parties_live_through_a_year(tmp_path: Path) -> None:
    found(tmp_path)
    alice, bob, carol, dave = (tmp_path / name for name in NAMES)
    with ExitStack() as stack:
        year = Year(tmp_path, stack)
        year.start(*NAMES)
        ok(alice, "admin", "wait", "--ready")
        with year.client("alice") as client:
            client.set("contract", b"signed")
        for name in year.readers:
            ok(tmp_path / name, "admin", "fetch", "--timeout", 2)
        year.mail()

        # Carol falls silent. Dave adds keys for his programs.
        year.readers.remove("carol")
        year.change("bob dave", "add-writer", "dave.shop", new_key(dave, "shop.key"))
        year.change("bob dave", "add-writer", "dave-2", new_key(dave, "second.key"))

        # Erin joins.
        erin = new_party(tmp_path, "erin")
        year.pin("erin")
        year.start("erin")
        year.readers.append("erin")
        year.change("bob dave erin", "add-party", erin)

        # Carol's node stops too. Alice rotates her key under load.
        year.nodes["carol"].stop()
        with writing(year.client("alice")):
            year.change("bob dave erin", "rotate-key", "alice", new_key(alice, "new.key"), "--keep-old")
        with writing(year.client("alice", "new.key")):
            year.change("bob dave erin", "retire-writer", "alice.kept-4")
        assert is_denied(year.client("alice"))

        # Carol returns with the first file, five epochs late.
        year.start("carol")
        assert year.nodes["carol"].epoch()
        ok(carol, "admin", "fetch", "--timeout", 2)
        ok(carol, "admin", "wait", "--ready")
        year.readers.append("carol")

        # The others vote Dave out. His node keeps running.
        shown = ok(alice, "admin", "remove-party", "dave", "--out", tmp_path / "first-try.toml")
        assert "these keys stay: dave-2 (of no party)." in shown
        year.change("bob carol erin", "remove-party", "dave", "--retire", "dave-2")
        assert all(is_denied(year.client("dave", key)) for key in ("", "shop.key", "second.key"))

        # Bob loses his machine, and gets three new keys under his own name.
        year.nodes["bob"].stop()
        bob.rename(tmp_path / "lost")
        file = new_party(tmp_path, "bob")
        year.pin("bob")
        year.start("bob")
        year.change("carol erin", "add-party", file, "--replace", "bob")
        assert is_denied(year.client("lost", "keys/writer-bob.key"))

        # Alice's node restarts with the first file, which Dave has mailed again, and has no cluster.trusted.
        year.nodes["alice"].stop()
        (alice / "cluster.trusted").unlink()
        (alice / "cluster.toml").write_text(year.history[0])
        year.start("alice")
        assert year.nodes["alice"].epoch() == year.config.epoch == 8
        ok(carol, "admin", "wait", "--ready")
        with year.client("carol") as client:
            assert len(client.get_many(["contract", *(f"epoch {epoch}" for epoch in range(1, 9))])) == 9
