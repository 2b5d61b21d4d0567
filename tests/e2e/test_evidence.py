"""§16 on real sockets: an audit names exactly the guilty parties, and its files convict them offline."""

import asyncio
import itertools
import time
from pathlib import Path

import pytest

from quorumcache.cli.app import run
from quorumcache.core import messages as m
from quorumcache.core.config import Configuration, amend, to_toml
from quorumcache.core.model import slot_of
from quorumcache.files.evidence import name_of
from quorumcache.net.dialing.peers import Peers
from quorumcache.ops.audit import Auditor, Findings, Memory
from quorumcache.testing import LocalCluster
from quorumcache.wire.keys import SigningKey
from tests.support.batches import Draft
from tests.support.changing_cluster import live

S = 1_000_000


class EquivocatingWriter:
    """A writer that signs two values under one stamp, and shows each to some nodes."""

    def __init__(self, configuration: Configuration, key: SigningKey) -> None:
        self.configuration = configuration
        self.key = key
        self._ids = itertools.count(1)

    def draft(self, value: bytes, at_us: int) -> Draft:
        draft = Draft(self.configuration)
        draft.key = self.key
        slot = slot_of(b"default", b"contended")
        return draft.put(value=value, at_us=at_us, slot_bytes=slot)

    async def lie(self, at_us: int) -> dict[int, m.AnyReply]:
        """Send one value to nodes 0, 1 and 2, and the other one to all nodes. Return the replies to the second."""
        replies: dict[int, m.AnyReply] = {}
        async with Peers(self.configuration, range(4), self.key) as peers:
            peers.on_reply = lambda node, reply: replies.__setitem__(node, reply)
            assert await peers.up(4, wait_s_max=10.0) == 4
            for value, nodes in ((b"one", (0, 1, 2)), (b"two", (0, 1, 2, 3))):
                replies.clear()
                peers.send([(nodes, self.draft(value, at_us).prepare(next(self._ids)))])
                while len(replies) < len(nodes):
                    await peers.heard(5.0)
        return replies


async def audited(
    configuration: Configuration,
    key: SigningKey | None = None,
    slots: tuple[bytes, ...] = (),
    memory: Memory | None = None,
    *,
    probe: bool = False,
) -> tuple[list[tuple[str, str]], Findings]:
    findings = await Auditor(configuration, key, timeout_s=10.0, memory=memory).run(slots, probe=probe)
    return sorted((v.role, name_of(configuration, v)) for v, _ in findings.proofs), findings


@pytest.mark.attack
async def test_an_audit_names_the_equivocating_writer_and_node_and_nobody_else(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with LocalCluster(writers=("good", "evil"), byzantine={2: "equivocating-grants"}, tls=False) as cluster:
        async with await cluster.client("good") as client:
            await client.set_many({f"k{i}": b"v" for i in range(20)})
        assert (await audited(cluster.configuration))[0] == []
        clock_us = int((await cluster.status(0))["clock_us"])
        replies = await EquivocatingWriter(cluster.configuration, cluster.writers["evil"]).lie(clock_us)
        assert [r.code for r in replies[0].refusals] == [m.EQUIVOCATION]  # type: ignore[union-attr]
        convicted, _ = await audited(cluster.configuration)
        assert convicted == [("writer", "evil")]
        convicted, findings = await audited(cluster.configuration, probe=True)
        assert convicted == [("node", cluster.configuration.nodes[2].name), ("writer", "evil")]
        assert not findings.silent
        # The command finds the same. Its files are enough for a person who has nothing else.
        out, file = tmp_path / "found", tmp_path / "cluster.toml"
        file.write_text(to_toml(cluster.signed))
        arguments = ["audit", "--cluster", str(file), "--probe", "--out", str(out)]
        assert await asyncio.to_thread(run, arguments) == 6
        told = capsys.readouterr().out
        # Nodes hold the proof against the writer. The proof against the node is only in the audit's files.
        assert await asyncio.to_thread(run, ["status", "--cluster", str(file)]) == 0
        assert "quorumcache admin revoke-writer evil" in capsys.readouterr().out
        assert await asyncio.to_thread(run, ["status", "--cluster", str(file), "--evidence", str(out)]) == 0
        status = capsys.readouterr().out
        assert "n2: it promised two headers under one stamp" in status
        assert "One more failure stops it" in status
    assert "writer evil" in told
    assert f"node {cluster.configuration.nodes[2].name}" in told
    assert "quorumcache admin revoke-writer evil" in told
    assert f"quorumcache admin replace-node {cluster.configuration.nodes[2].name}, with a new key" in told
    files = sorted(out.iterdir())
    assert len(files) == 2
    for found in files:
        assert run(["evidence", "verify", str(found)]) == 2
        assert run(["evidence", "show", str(found), "--cluster", str(file)]) == 0
    assert "under one stamp" in capsys.readouterr().out


@pytest.mark.attack
@pytest.mark.parametrize("behaviour", ["lying-floor", "stale"])
async def test_a_node_that_retracts_a_signed_answer_is_convicted(behaviour: str) -> None:
    """Retraction: a node that signs the truth, and later signs a lie about the same slot, is convicted."""
    slot = slot_of(b"default", b"k")
    async with LocalCluster(writers=("a",), byzantine={1: "honest"}, tls=False) as cluster:
        memory: Memory = {}
        async with await cluster.client("a") as client:
            await client.set("k", b"1")
            await cluster.make_byzantine(1, behaviour)
            # At this write, the liar "stale" remembers the old value, which it shows later.
            await client.set("k", b"2")
            frozen = cluster.node(1)._behaviour
            await cluster.make_byzantine(1, "honest")
            await client.set("k", b"3")
            convicted, findings = await audited(cluster.configuration, None, (slot,), memory)
            assert convicted == []
            assert not findings.troubles
            cluster.node(1)._behaviour = frozen
            convicted, _ = await audited(cluster.configuration, None, (slot,), memory)
            assert convicted == [("node", cluster.configuration.nodes[1].name)]


async def test_restarts_and_new_values_convict_nobody() -> None:
    """§16: A restart without stored state convicts no honest node.

    The node has forgotten its entries. It signs with another incarnation, which says so.
    """
    slots = (slot_of(b"default", b"k"), slot_of(b"default", b"never"))
    async with LocalCluster(writers=("a",), tls=False, namespaces=()) as cluster:
        memory: Memory = {}
        async with await cluster.client("a") as client:
            for value in (b"1", b"2"):
                await client.set("k", value)
                assert (await audited(cluster.configuration, None, slots, memory))[0] == []
            await cluster.restart(3)
            await client.delete("k")
            convicted, findings = await audited(cluster.configuration, None, slots, memory)
            assert convicted == []
            assert not findings.troubles


async def test_a_restart_forgets_no_conviction(tmp_path: Path) -> None:
    """§16: A node keeps its proofs beside its key, so they survive a restart with any storage."""
    async with live(tmp_path) as cluster:
        bob = cluster.founded.writers["bob"]
        await EquivocatingWriter(cluster.configuration, bob).lie(time.time_ns() // 1000)
        for key in cluster.founded.nodes[:3]:  # The last node saw only one of the two values.
            node = cluster.running.pop(key.public)
            async with asyncio.timeout(60):
                while not node.node.evidence or not list(cluster.record_of(key).directory.glob("*.proof")):  # noqa: ASYNC110 - a file
                    await asyncio.sleep(0.02)
            await node.stop()
            await cluster.start(key)
        assert (await audited(cluster.configuration, cluster.founded.reader))[0] == [("writer", "bob")]


async def test_a_conviction_still_counts_in_later_epochs(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    """A proof from an earlier epoch still counts, even if all administrators of that epoch have left."""
    async with live(tmp_path) as cluster:
        founded, first = cluster.founded, cluster.signed
        bob = founded.writers["bob"]
        await EquivocatingWriter(cluster.configuration, bob).lie(time.time_ns() // 1000)
        other = SigningKey.generate()
        both = (founded.admin, other)
        await cluster.change(amend.add_admin(cluster.configuration, other.public), admins=both)
        second = cluster.signed
        await cluster.change(amend.remove_admin(cluster.configuration, founded.admin.public), admins=both)
        file, out = tmp_path / "cluster.toml", tmp_path / "found"
        cluster.write_files(file)
        convicted, findings = await audited(cluster.configuration, cluster.founded.reader)
        assert (convicted, findings.troubles) == ([("writer", "bob")], [])
        arguments = ["audit", "--cluster", str(file), "--out", str(out)]
        assert await asyncio.to_thread(run, arguments) == 6
        told = capsys.readouterr()
        assert "not written" in told.err
        assert "quorumcache admin revoke-writer bob" in told.out
        for epoch, signed in ((1, first), (2, second)):
            file.with_name(f"cluster-epoch-{epoch}.toml").write_text(to_toml(signed))
        assert await asyncio.to_thread(run, arguments) == 6
        # When the writer is revoked, the exit status is 0 again.
        await cluster.change(amend.revoke_writer(cluster.configuration, "bob"), admins=(other,))
        revoked = tmp_path / "revoked.toml"
        revoked.write_text(to_toml(cluster.signed))
        assert await asyncio.to_thread(run, ["audit", "--cluster", str(revoked)]) == 0
        assert "can do no further harm" in capsys.readouterr().out
    (found,) = out.iterdir()
    assert run(["evidence", "verify", str(found), "--cluster", str(file)]) == 0
    file.with_name("cluster-epoch-2.toml").unlink()
    assert run(["evidence", "verify", str(found), "--cluster", str(file)]) == 7
    assert "the cluster file of that epoch" in " ".join(capsys.readouterr().err.split())


async def test_an_audit_follows_epochs_and_needs_a_quorum(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    async with live(tmp_path) as cluster:
        file, out = tmp_path / "cluster.toml", tmp_path / "found"
        cluster.write_files(file)
        arguments = ["audit", "--cluster", str(file), "--out", str(out)]
        await cluster.change(amend.retire_writer(cluster.configuration, "alice"))
        await EquivocatingWriter(cluster.configuration, cluster.founded.writers["bob"]).lie(time.time_ns() // 1000)
        assert await asyncio.to_thread(run, arguments) == 6
        assert len(list(out.iterdir())) == 1
        # Nodes that refuse the request, here because of its epoch, count as not asked.
        assert (await audited(cluster.founded.configuration, cluster.founded.reader))[1].silent == [0, 1, 2, 3]
        for key in cluster.founded.nodes[:3]:
            await cluster.running.pop(key.public).stop()
        capsys.readouterr()
        assert await asyncio.to_thread(run, arguments) == 3
        told = capsys.readouterr()
        assert "3 of 4 nodes could not be asked" in told.err
        assert "is convicted" not in told.out
