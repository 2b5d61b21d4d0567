"""Attacks on the change of epochs over real sockets (docs/internals/attacks.md).

Strangers try to end an epoch. Hoarded certificates appear after a revocation. A node stays in an ended epoch. A key
is used without its record.
"""

import asyncio
import itertools
import shutil
from dataclasses import replace
from pathlib import Path

import pytest

from quorumcache.client import Client
from quorumcache.core import messages as m
from quorumcache.core.config import Configuration, SignedConfiguration, amend
from quorumcache.core.messages.epochs import Signed, signed_of
from quorumcache.core.model import slot_of
from quorumcache.errors import QuorumCacheError
from quorumcache.files.founding import found_cluster
from quorumcache.net.dialing.peers import Peers
from quorumcache.testing.byzantine import LyingNode
from quorumcache.wire.keys import SigningKey
from tests.support.changing_cluster import Live, live
from tests.support.command_line import run

_ids = itertools.count(1)


async def said(configuration: Configuration, node: int, request: m.Request, key: SigningKey | None = None) -> m.Reply:
    """Return the reply of one node."""
    replies: list[m.Reply] = []
    async with Peers(configuration, [node], key) as peers:
        peers.on_reply = lambda _node, reply: replies.append(reply)
        peers.send([((node,), request)])
        async with asyncio.timeout(20):
            while not replies:
                await peers.heard(1.0)
    return replies[0]


@pytest.mark.attack
async def test_an_epoch_does_not_end_without_administrators_signatures(tmp_path: Path) -> None:
    """A successor without valid signatures of the administrators ends no epoch. The node does not even parse it."""
    async with live(tmp_path) as cluster:
        before = cluster.configuration
        after = amend.revoke_writer(before, "alice")
        writer = cluster.founded.writers["bob"]
        message = SignedConfiguration(after).signed_message
        forged = SignedConfiguration(after, ((writer.public, writer.sign(message)),))
        named = Signed(signed_of(forged).document, ((before.admins[0], writer.sign(message)),))
        deep = Signed(b"[" * (3 << 20), ((before.admins[0], bytes(64)),))
        for successor in (signed_of(SignedConfiguration(after)), signed_of(forged), named, deep):
            for key in (None, writer):
                reply = await said(before, 0, m.SealEpoch(next(_ids), before.digest, successor, []), key)
                assert isinstance(reply, m.Reject)
                assert reply.code == m.NOT_ALLOWED
        assert not any(node.membership.is_sealed for node in cluster.running.values())
        async with await Client.connect(cluster.signed, key=cluster.founded.writers["alice"]) as client:
            await client.set("k", b"v")
            assert await client.get("k") == b"v"


@pytest.mark.attack
async def test_certificates_committed_after_the_revocation_are_never_read(tmp_path: Path) -> None:
    """Decision 0016, point 4: Certificates that a writer held back until its revocation are accepted by no node.

    The writer and strangers send them to one node after another, under the old configuration and the present one.
    """
    async with live(tmp_path) as cluster:
        founded, before = cluster.founded, cluster.configuration
        keys = [f"hoarded {i}" for i in range(8)]
        hoard: list[m.Commit] = []
        bob = await Client.connect(founded.signed, key=founded.writers["bob"])
        honest = await Client.connect(founded.signed, key=founded.writers["alice"])
        async with honest:
            await honest.set(keys[0], b"honest")
            for link in bob._engine.links.values():
                send = link.send

                def keep(request_id: int, encoded: bytes, send: object = send) -> None:
                    from quorumcache.wire import codec

                    (request,) = codec.decode_requests(codec.join([encoded]))
                    if isinstance(request, m.Commit):
                        hoard.append(request)
                    else:
                        send(request_id, encoded)  # type: ignore[operator]

                link.send = keep  # type: ignore[method-assign]
            writing = [asyncio.create_task(bob.set(key, b"hoarded")) for key in keys]
            async with asyncio.timeout(20):
                while sum(len(b.items) for x in hoard for b in x.bundles) < len(keys):  # noqa: ASYNC110 - no event
                    await asyncio.sleep(0.01)
            await bob.close()
            for outcome in await asyncio.gather(*writing, return_exceptions=True):
                assert isinstance(outcome, QuorumCacheError)
            assert await honest.get(keys[1]) is None
            await cluster.change(amend.revoke_writer(before, "bob"))
            after = cluster.configuration
            for node in range(4):
                for commit in hoard:
                    for configuration in (before, after):
                        for key in (None, founded.writers["bob"]):
                            request = m.Commit(next(_ids), configuration.digest, commit.bundles)
                            reply = await said(after, node, request, key)
                            if isinstance(reply, m.CommitReply):
                                assert set(reply.codes) == {m.REVOKED}
                            else:
                                assert isinstance(reply, m.Reject)
                                assert reply.code == m.SEALED
                for signed in (founded.signed, cluster.signed):
                    async with await Client.connect(signed, key=founded.reader) as reader:
                        found = await reader.get_many(keys)
                        assert found == {keys[0]: b"honest"}
            for running in cluster.running.values():
                assert not any(slot_of(b"default", key.encode()) in running.node.slots.current for key in keys[1:])


@pytest.mark.attack
async def test_answers_in_an_ended_epoch_convince_no_client(tmp_path: Path) -> None:
    """Decision 0016, point 1: f nodes that stay in an ended epoch and answer there are not believed.

    This holds for clients with the old cluster file and with the present one.
    """
    async with live(tmp_path) as cluster:
        founded, before = cluster.founded, cluster.configuration
        bob = await Client.connect(founded.signed, key=founded.writers["bob"])
        alice = await Client.connect(founded.signed, key=founded.writers["alice"])
        async with bob, alice:
            await alice.set("k", b"old")
            await bob.set("bobs", b"secret")
            liar = founded.nodes[0]
            await cluster.running.pop(liar.public).stop()
            lying = Stubborn(before, liar, "honest")
            await lying.start()
            try:
                await cluster.change(amend.revoke_writer(before, "bob"))
                await alice.set("k", b"new")
                for signed in (founded.signed, cluster.signed):
                    async with await Client.connect(signed, key=founded.reader) as reader:
                        for _ in range(5):
                            assert await reader.get("k") == b"new"
                            assert await reader.get("bobs") is None
                assert lying.configuration.epoch == 1
            finally:
                await lying.stop()


class Stubborn(LyingNode):
    """A node that ignores all other epochs."""

    def handle(self, request: m.Request, client: bytes) -> m.Reply | None:
        if isinstance(request, m.Follow | m.SealEpoch):
            return None
        return self._behaviour.answer(self.node, request, self.clock_us(), client)

    def heard(self, reply: m.Reply) -> None:
        pass


@pytest.mark.attack
def test_a_key_without_its_record_does_not_start(tmp_path: Path) -> None:
    """Decision 0016, point 7: A node without its record does not start. It could have forgotten a seal."""
    founded = found_cluster()
    file = founded.write(tmp_path / "c")
    shutil.rmtree(tmp_path / "c" / "keys" / "node-n0.seals")
    code, said_ = run("node", "--cluster", file, "--name", "n0")
    assert code != 0
    assert "there is no record" in said_


@pytest.mark.attack
async def test_an_expired_cluster_file_is_refused(tmp_path: Path) -> None:
    """Decision 0016, point 8: A client refuses a cluster file whose `valid_until` has passed."""
    cluster = Live(tmp_path)
    old = replace(cluster.configuration, valid_until_us=1_700_000_000_000_000)
    admin = cluster.founded.admin
    signed = SignedConfiguration(old, ((admin.public, admin.sign(SignedConfiguration(old).signed_message)),))
    with pytest.raises(QuorumCacheError, match=r"2023-11-14.*newer"):
        await Client.connect(signed)
