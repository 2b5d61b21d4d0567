"""A node works on the checkpoint of a large key in pieces, with the same result (§6, checkpoints, rule 12)."""

import random

import pytest

from quorumcache.core.client.outcome import Written
from quorumcache.core.model import DELETE, PUT, header_slot
from quorumcache.core.node.handlers.fields import checkpoints
from quorumcache.core.node.invariants import check_state
from quorumcache.core.node.split_requests import cut
from quorumcache.core.node.store.fields import large_checkpoints
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.node.upkeep import anti_entropy
from quorumcache.core.node.upkeep.compaction import Compaction
from quorumcache.core.types.base import checkpoint_slot
from quorumcache.core.types.digests import digest_of_key
from quorumcache.core.types.map import NamedFields
from quorumcache.net.serving.server import SMALL_BYTES_MAX
from tests.support.batches import Alone
from tests.support.cluster import START_US
from tests.support.fields import base_slot, cluster_of, configuration, put, remove, slot_at, value_of
from tests.support.steps import S, finish

BASE = base_slot("set")
PIECE = 8


@pytest.fixture(autouse=True)
def small_pieces(monkeypatch):
    monkeypatch.setattr(large_checkpoints, "PIECE_FIELDS", PIECE)


class Large:
    """A set of 40 members and 60 tombstones, whose checkpoint is due at `proposer`."""

    def __init__(self):
        self.cluster = cluster = cluster_of()
        self.client = client = cluster.client()
        finish(client, [put(client, "set", b"%d" % number) for number in range(100)][-1])
        put(client, "set", b"late")
        for node, request in client.take():
            client.deliver(node, request)
        (_, self.late), *_ = client.take()
        client.core.abandon(cluster.now_us)
        finish(client, [remove(client, "set", b"%d" % number) for number in range(40, 100)][-1])
        cluster.now_us += 20 * S
        rounds = cluster.nodes[0].slots.rounds
        while rounds.proposer(BASE, cluster.now_us) != cluster.nodes[0].key:
            cluster.now_us += rounds.length_us
        self.jobs = [Compaction(node, node.handle, first_id=0) for node in cluster.nodes.values()]

    def key(self, node):
        return self.cluster.nodes[node].slots.keys[BASE]

    def steps(self, node):
        """Let a node's job do its work of one round, and yield after each piece."""
        self.jobs[node].wake(self.cluster.now_us)
        while self.jobs[node].is_busy:
            yield
            self.jobs[node].wake(self.cluster.now_us)

    def granting(self):
        """Let node 0 get the grants of 1 and 2, and yield after each piece. Its commit is then in `self.commit`."""
        yield from self.steps(0)
        ((_, request),) = self.jobs[0].outbox
        for peer in (1, 2):
            pieces = cut(self.cluster.nodes[peer], request)
            while (reply := pieces.step(self.cluster.now_us)) is None:
                yield
            self.jobs[0].receive(peer, reply, self.cluster.now_us)
        self.commit = self.jobs[0].outbox[1][1]

    def sweeping(self, node):
        self.cluster.answer(node, self.commit)
        self.cluster.now_us += 2 * S
        yield from self.steps(node)


def test_no_step_looks_at_more_than_a_piece(monkeypatch):
    large, looked, item_of = Large(), [], NamedFields.item_of
    monkeypatch.setattr(NamedFields, "item_of", lambda *each: looked.append(1) or item_of(*each))
    for work in (large.granting(), large.sweeping(1)):
        for _ in work:
            assert len(looked) <= PIECE
            looked.clear()
    assert len(large.key(1).fields) == 40
    assert value_of(large.client, "set") == {b"%d" % number for number in range(40)}


def test_writes_between_the_pieces_neither_wait_nor_spoil_the_checkpoint():
    large, members = Large(), {b"%d" % number for number in range(40)}
    draw, client = random.Random(1), large.client
    for work in (large.granting(), large.sweeping(1), large.sweeping(2)):
        for _ in work:
            name = b"%d" % draw.randrange(100)
            members ^= {name}
            assert isinstance(
                finish(client, (put if name in members else remove)(client, "set", name), 10_000), Written
            )
    assert large.key(1).checkpoint is not None
    assert value_of(client, "set") == members
    for node in large.cluster.nodes.values():
        check_state(node)


@pytest.mark.parametrize("seed", range(20))
def test_pieces_give_the_same_checkpoint_as_one_step_whatever_comes_between(seed):
    draw, whole, split = random.Random(seed), Alone(configuration()), Alone(configuration())
    begin = whole.draft().put(slot_bytes=BASE, value=b"", at_us=START_US - 30 * S)
    generation, cut_us = begin.entry().stamp, START_US - 10 * S

    def write(nodes):
        kind, at_us = draw.choice((PUT, PUT, DELETE)), cut_us + draw.randint(-5 * S, 2 * S)
        expiry_us = draw.choice((0, 0, at_us + 2 * S)) * (kind == PUT)
        slot = slot_at("set", b"%d" % draw.randrange(30))
        draft = whole.draft().put(
            "", b"", at_us=at_us, kind=kind, expires_at_us=expiry_us, metadata=generation, slot_bytes=slot
        )
        for node in nodes:
            node.commit(draft)

    for node in (whole, split):
        node.commit(begin)
        node.node.slots.track_key(BASE)
    for _ in range(40):
        write((whole, split))
    while not checkpoints.work_on(split.node, BASE, cut_us):
        write((whole, split))
    write((whole, split))
    key = split.node.slots.keys[BASE]
    assert key.checkpoint_state.drafts
    assert checkpoints.compute(whole.node, BASE, cut_us) is not None
    assert checkpoints.compute(split.node, BASE, cut_us) == checkpoints.compute(whole.node, BASE, cut_us)


def test_a_node_stays_unsure_until_it_has_dropped_the_doomed_member():
    large = Large()
    list(large.granting())
    large.cluster.answer(1, large.late)
    for _ in large.sweeping(1):
        assert large.key(1).is_unsure
    assert (large.key(1).is_unsure, slot_at("set", b"late") in large.key(1).fields) == (False, False)


def test_a_sweep_begins_again_if_storage_loses_a_piece():
    large = Large()
    list(large.granting())
    slots = large.cluster.nodes[1].slots
    large.cluster.answer(1, large.commit)
    slots.journal = Journal()
    list(large.sweeping(1))
    slots.undo(slots.journal)
    assert len(large.key(1).fields) == 100
    check_state(large.cluster.nodes[1])
    list(large.sweeping(1))
    assert (len(large.key(1).fields), large.key(1).is_unsure) == (40, False)


def test_a_full_node_drops_the_void_fields_at_once():
    large = Large()
    list(large.granting())
    memory = large.cluster.nodes[1].slots.memory
    memory.bytes_max = memory.bytes_used + 500
    large.cluster.answer(1, large.commit)
    assert len(large.key(1).fields) == 40


def test_nodes_that_fall_behind_finish_at_once():
    large = Large()
    job, now_us = large.jobs[0], large.cluster.now_us
    length_us = job.node.slots.rounds.length_us
    job.wake(now_us)
    job.wake(now_us + 2 * length_us)
    pieces = cut(large.cluster.nodes[1], job.outbox[0][1])
    replies = [pieces.step(now_us + rounds * length_us) for rounds in (2, 2, 3, 3)]
    assert replies[-1].signature


def test_the_server_splits_the_proposal_of_a_checkpoint():
    assert len(checkpoint_slot(BASE)) > SMALL_BYTES_MAX


def test_buckets_follow_the_changes_of_their_key():
    key = Large().key(0)
    digests = {header_slot(stored.header): stored.digest for stored in key.fields.values()}
    assert key.digest() == digest_of_key(key.base.digest, digests)
    assert sum(key.counts.values()) == 40
    for number in key.buckets():
        assert key.short_digests(number) == b"".join(each[:8] for each in key.in_bucket(number).values())


def test_anti_entropy_stores_an_answer_in_steps_and_has_not_caught_up_before(monkeypatch):
    monkeypatch.setattr(anti_entropy, "STEP_FIELDS", PIECE)
    cluster = Large().cluster
    node = cluster.start(3, floor_us=0)
    job, counts = anti_entropy.AntiEntropy(node, first_id=0, now_us=cluster.now_us), [0]
    while not job.rounds_count:
        cluster.now_us = max(cluster.now_us + 1000, job.deadline_us)
        job.wake(cluster.now_us)
        while job.outbox:
            (peer,), request = job.outbox.pop(0)
            job.receive(peer, cluster.answer(peer, request), cluster.now_us)
        counts.append(len(node.slots.keys[BASE].fields))
        assert counts[-1] - counts[-2] <= PIECE
    assert counts[-1] == 100


def test_a_count_does_not_subtract_a_revoked_member_again_when_it_expires():
    cluster = cluster_of()
    client = cluster.client()
    client.core.write(slot_at("set", b"brief"), PUT, b"", cluster.now_us + 100 * S, token := object())
    finish(client, token)
    key = cluster.nodes[0].slots.keys[BASE]
    key.revoke(frozenset([client.core.writer]))
    key.buckets()
    assert (sum(key.counts.values()), key.expiries) == (0, {})
