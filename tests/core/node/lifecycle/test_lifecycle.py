"""A node's lifecycle: its starts, its jobs, and failures of storage. The simulator tests it in whole clusters."""

import random

import pytest

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration, SignedConfiguration, amend
from quorumcache.core.messages.epochs import signed_of
from quorumcache.core.node.lifecycle.jobs import AntiEntropyJob, EpochJob, RecoveryJob
from quorumcache.core.node.lifecycle.key_record import note_missed_step
from quorumcache.core.node.lifecycle.lifecycle import Lifecycle
from quorumcache.core.proofs.seals import Seal, Step, seal_string
from quorumcache.errors import ConfigurationError, DiskFailed, Misuse
from quorumcache.wire.keys import verify
from sim.base.disk import StateOnDisk
from sim.base.key_record import SealMemory
from tests.support.cluster import START_US, configuration_of, key_of

FIRST = configuration_of()
#: Node 4 replaces node 3.
SECOND = amend.replace_node(FIRST, "n3", key_of("node 4").public)


def step_to(after: Configuration) -> Step:
    admin, nodes = key_of("admin"), [key_of(f"node {i}") for i in range(3)]
    signed = SignedConfiguration(after, ((admin.public, admin.sign(SignedConfiguration(after).signed_message)),))
    return Step(signed, tuple(Seal(key.public, key.sign(seal_string(FIRST.digest, after.digest))) for key in nodes))


STEP = step_to(SECOND)
SEAL = m.SealEpoch(1, FIRST.digest, signed_of(STEP.successor), list(STEP.seals))


class Host:
    """The key, record and disk of one node."""

    def __init__(self, number: int) -> None:
        self.key = key_of(f"node {number}")
        self.record = SealMemory(lambda _before: None, lambda _before, _step: None)
        self.state = StateOnDisk(None)

    def start(self, trusted: Configuration = FIRST, *, is_unused: bool = False) -> Lifecycle:
        lifecycle = Lifecycle(
            trusted,
            self.key.public,
            self.key.sign,
            verify,
            record=self.record,
            state=self.state,
            random_bytes=random.Random(1).randbytes,
            now_us=START_US,
            is_unused=is_unused,
        )
        lifecycle.load(START_US)
        lifecycle.start(START_US)
        return lifecycle


def test_a_node_recovers_only_if_it_may_have_lost_state() -> None:
    host = Host(0)
    for is_unused in (True, False):
        assert [type(job) for job in host.start(is_unused=is_unused).jobs] == [AntiEntropyJob, EpochJob]
    host.state.disk = None
    assert [type(job) for job in host.start().jobs] == [RecoveryJob, AntiEntropyJob, EpochJob]


def test_a_key_that_no_epoch_names_cannot_start() -> None:
    with pytest.raises(Misuse, match="not one of the nodes' keys"):
        Host(4).start()


def test_jobs_end_with_their_epoch() -> None:
    lifecycle = Host(0).start()
    old, later_us = lifecycle.jobs[0], START_US + 60_000_000
    lifecycle.handle(SEAL, START_US, None)
    assert lifecycle.wake(old, later_us) == []
    assert {request.configuration for _, request in lifecycle.wake(lifecycle.jobs[0], later_us)} == {SECOND.digest}


def test_a_node_that_left_has_no_jobs_and_starts_again_only_with_its_data() -> None:
    host = Host(3)
    lifecycle = host.start()
    lifecycle.handle(SEAL, START_US, None)
    assert not lifecycle.jobs
    assert not host.start().membership.is_serving
    host.state.disk = None
    with pytest.raises(ConfigurationError, match="left cluster"):
        host.start()


def test_a_join_is_noted_only_after_its_recovery_is_stored() -> None:
    host = Host(4)
    note_missed_step(host.record, FIRST, STEP)
    lifecycle = host.start(is_unused=True)
    assert lifecycle.joining == [(FIRST, tuple(range(8)))]
    lifecycle.tick(START_US)
    slots = lifecycle.membership.node.slots
    for shard in slots.shards:
        slots.activate(shard)  # The recovery ends while the driver waits for the disk.
    lifecycle.tick_stored()
    assert not host.record.has_joined(FIRST)
    lifecycle.tick(START_US)
    lifecycle.tick_stored()
    assert host.record.has_joined(FIRST)


def test_a_node_that_cannot_store_the_next_epoch_is_silent_until_it_restarts(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_arguments: object) -> None:
        raise DiskFailed("the disk is full")

    host = Host(0)
    lifecycle = host.start()
    with monkeypatch.context() as patch:
        patch.setattr(host.state, "move", refuse)
        assert lifecycle.handle(SEAL, START_US, None) is None
    assert [type(event) for event in lifecycle.events] == [DiskFailed]
    assert lifecycle.handle(m.Ping(2, FIRST.digest), START_US, None) is None
    assert not lifecycle.jobs
    again = host.start()
    assert again.resumed
    assert isinstance(again.handle(m.Ping(3, SECOND.digest), START_US, None), m.Pong)


@pytest.mark.parametrize("has_shard", [False, True])
def test_only_a_node_without_shards_keeps_asking_for_the_next_epoch(has_shard: bool) -> None:
    first = configuration_of(nodes=5, shards=1)
    number = next(i for i in range(5) if (i in first.shard_groups[0].members) == has_shard)
    lifecycle, asked_s = Host(number).start(first, is_unused=True), []
    for second in range(60):
        lifecycle.tick(now_us := START_US + second * 1_000_000)
        if any(lifecycle.wake(job, now_us) for job in lifecycle.jobs if isinstance(job, EpochJob)):
            asked_s.append(second)
    assert (max(asked_s) < 30) == has_shard


def test_mutant_that_never_asks_for_the_next_epoch_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Lifecycle, "_poll_epoch", lambda self, now_us: None)
    with pytest.raises(AssertionError):
        test_only_a_node_without_shards_keeps_asking_for_the_next_epoch(False)
