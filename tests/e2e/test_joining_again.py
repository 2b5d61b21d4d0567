"""§9, "Who may report to a node that joins": a node that restarts while it joins asks the old group again.

This holds for any storage.
"""

import errno
from pathlib import Path

import pytest

from quorumcache.client import Client
from quorumcache.core import messages as m
from quorumcache.core.config import Configuration, SignedConfiguration, amend
from quorumcache.core.messages.epochs import signed_of
from quorumcache.core.node.lifecycle.applicant import is_member
from quorumcache.core.proofs.seals import Seal, Step, seal_string
from quorumcache.errors import ConfigurationError
from quorumcache.files import sealrecord
from quorumcache.files.founding import Founded, found_cluster
from quorumcache.files.sealrecord import SealRecord
from quorumcache.net.serving.http_server import free_ports
from quorumcache.node import RunningNode
from quorumcache.node.joining import wait_to_join
from quorumcache.storage import storage_of
from quorumcache.wire.keys import SigningKey
from tests.support.changing_cluster import live


def step_of(founded: Founded, after: Configuration, *, nodes: int = 5) -> Step:
    """Return the proof that the cluster moved to `after`, with the seals of `nodes` nodes."""
    unsigned, admin = SignedConfiguration(after), founded.admin
    successor = SignedConfiguration(after, ((admin.public, admin.sign(unsigned.signed_message)),))
    message = seal_string(after.previous or b"", after.digest)
    return Step(successor, tuple(Seal(node.public, node.sign(message)) for node in founded.nodes[:nodes]))


def take_step(node: RunningNode, step: Step) -> None:
    """Send the node a successor with enough seals, as another node would."""
    node.handle(m.SealEpoch(1, node.configuration.digest, signed_of(step.successor), list(step.seals)), b"")


@pytest.mark.parametrize("storage", ["memory", "sqlite"])
async def test_a_node_that_starts_again_goes_on_joining_if_it_kept_its_state(tmp_path: Path, storage: str) -> None:
    """A joining node that restarts with its state goes on joining. Without its state, it recovers from its new group.

    With its state, the node has to ask the old group. Otherwise two joining nodes could count each other's empty
    reports towards a quorum, and entries would be gone for every reader.

    Without its state, the old group is not enough. The node may have confirmed a write that this group does not know.
    """
    key = SigningKey.generate()
    *ports, own = free_ports(5)
    founded = found_cluster(nodes=4, addresses=[f"127.0.0.1:{port}" for port in ports], shards=8)
    before = founded.configuration
    after = amend.replace_node(before, before.nodes[3].name, key.public, address=f"127.0.0.1:{own}")
    step = step_of(founded, after)
    record = SealRecord(tmp_path / "node.seals", key.public)
    record.begin()
    record.remember(before, step.successor)
    record.began(before, step)
    data_dir = None if storage == "memory" else tmp_path / "data"
    for is_again in (False, True):
        node = RunningNode(before, key, record=record, storage=storage_of(storage, data_dir))
        await node.start()
        try:
            assert node.resumed == (is_again and storage == "sqlite")
            assert node.status()["shards_recovering"] == 8
            is_lost = is_again and storage == "memory"
            assert node.lifecycle.joining == ([] if is_lost else [(before, tuple(range(8)))])
            assert record.has_joined(before) == is_lost
        finally:
            await node.stop()


async def test_a_node_that_stays_goes_on_joining_the_shards_that_are_new_to_it(tmp_path: Path) -> None:
    founded = found_cluster(nodes=5, addresses=[f"127.0.0.1:{port}" for port in free_ports(5)], shards=16)
    before, key = founded.configuration, founded.nodes[3]
    after = amend.remove_node(before, before.nodes[4].name)
    new = [number for number, group in enumerate(before.shard_groups) if 3 not in group.members]
    assert new
    record = SealRecord(tmp_path / "node.seals", key.public)
    record.begin()
    for start in range(4):
        node = RunningNode(before, key, record=record, storage=storage_of("sqlite", tmp_path / "data"))
        await node.start()
        try:
            assert node.resumed == (start > 0)
            assert node.lifecycle.joining == ([(before, tuple(new))] if start else [])
            if start == 2:
                # Epoch 3 begins while the node still joins. The node also asks the members of epochs 1 and 2, because
                # fewer than q members of epoch 3 may be able to report.
                third = amend.successor_of(after, grace_us=after.grace_us + 1)
                take_step(node, step_of(founded, third, nodes=4))
                assert node.configuration == third
                assert node.lifecycle.joining == [(before, tuple(new))]
                assert [each._asked.epoch for each in node.lifecycle.recoveries] == [3, 1, 2]
        finally:
            await node.stop()
        if not start:
            step = step_of(founded, after)
            record.remember(before, step.successor)
            record.began(before, step)


async def test_a_node_answers_in_an_epoch_only_after_it_has_recorded_that_it_serves_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A node gives no answers in an epoch until its record says that it serves this epoch.

    Without that note, a node that lost its state would recover from the old group, which knows nothing of its answers.
    """
    founded = found_cluster(nodes=4, addresses=[f"127.0.0.1:{port}" for port in free_ports(4)], shards=8)
    before, key = founded.configuration, founded.nodes[0]
    record = SealRecord(tmp_path / "node.seals", key.public)
    record.begin()
    node = RunningNode(before, key, record=record)
    await node.start()
    try:
        after = amend.successor_of(before, grace_us=before.grace_us + 1)
        ping = m.Ping(1, after.digest)
        write_once = sealrecord.write_once

        def write(file: Path, text: str) -> bool:
            if file.suffix == ".serves":
                raise OSError(errno.ENOSPC, "No space left on device")
            return write_once(file, text)

        monkeypatch.setattr(sealrecord, "write_once", write)
        take_step(node, step_of(founded, after, nodes=4))
        assert node.handle(ping, b"") is None
        assert node.failed.is_set()
    finally:
        await node.stop()
    monkeypatch.undo()
    again = RunningNode(before, key, record=record)
    await again.start()
    try:
        assert isinstance(again.handle(ping, b""), m.Pong)
    finally:
        await again.stop()


async def test_a_node_that_left_and_was_stopped_too_early_starts_again_to_report(tmp_path: Path) -> None:
    """A node that left and was stopped too early can start again to report.

    Two of four nodes are replaced at once. Fewer than q nodes stay, so the joining nodes need those that left.
    """
    async with live(tmp_path, op_time_us=1_000_000, storage="sqlite") as cluster:
        founded, before = cluster.founded, cluster.configuration
        async with await Client.connect(founded.signed, key=founded.writers["alice"]) as client:
            values = {f"k{i}": bytes([i]) * 1000 for i in range(20)}
            for key, value in values.items():
                await client.set(key, value)
            await cluster.refilled()
            new, leaving = [SigningKey.generate() for _ in range(2)], founded.nodes[:2]
            after = before
            for i, key in enumerate(new):
                after = amend.replace_node(after, f"n{i}", key.public, address=f"127.0.0.1:{cluster.spare[i]}")
            await cluster.change(amend.successor_of(before, nodes=after.nodes))
            for key in leaving:
                await cluster.running.pop(key.public).stop()
            for key in new:
                cluster.record_of(key).begin()
                await wait_to_join(before, key.public, cluster.record_of(key))
                await cluster.start(key, before)
            for key in leaving:
                with pytest.raises(ConfigurationError, match="left cluster"):
                    is_member(before, key.public, cluster.record_of(key))
                assert is_member(before, key.public, cluster.record_of(key), keeps=True)
                with pytest.raises(ConfigurationError, match="left cluster"):
                    await RunningNode(before, key, record=cluster.record_of(key)).start()
                again = await cluster.start(key, before)
                assert again.resumed
                assert again.membership.is_sealed or again.membership.has_left
            await cluster.refilled()
            for name, value in values.items():
                assert await client.get(name) == value
