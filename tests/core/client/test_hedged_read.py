"""A hedged read ends with the first outcome of its two rounds, and with no second one (§4, read 1i)."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.epoch_change import move_to_epoch
from quorumcache.core.client.outcome import Failed, Found
from quorumcache.core.config import amend
from tests.support.cluster import slot
from tests.support.fields import base_slot, cluster_of, put

SLOTS = {"register": slot("k"), "map": base_slot("map")}


class Race:
    """A read to which n0 has lied and n3 has not answered yet, and the requests of its full round."""

    def __init__(self, wanted: bytes) -> None:
        self.cluster = cluster = cluster_of()
        self.client = client = cluster.client()
        client.write("k", b"v")
        put(client, "map", b"f", b"v")
        cluster.advance(1_000_000)
        cluster.lies[0] = _other_digests
        client.core.ranking.first = lambda group: (1,)
        client.core.counts.update(reads_fast=0, reads_settled=0)
        client.core.read(wanted, "read")
        self.fast = dict(client.take())
        for node in range(3):
            client.deliver(node, self.fast[node])
        self.wait(100_000)
        self.full = dict(client.take())
        assert len(self.full) == 4
        assert self.outcome is None

    @property
    def outcome(self):
        return self.client.outcomes.get("read")

    def wait(self, time_us: int) -> None:
        self.cluster.now_us += time_us
        self.client.core.wake(self.cluster.now_us)

    def answer_full_round(self) -> None:
        for node, request in self.full.items():
            self.client.deliver(node, request)
        self.client.run()


def _other_digests(request: m.Request, reply: m.Reply) -> m.Reply:
    return m.ReadReply(reply.id, reply.clock_us, b"x" * 32, []) if type(request) is m.Read else reply


@pytest.fixture(params=SLOTS)
def race(request) -> Race:
    return Race(SLOTS[request.param])


def test_a_late_answer_ends_the_read_and_its_full_round(race):
    race.client.deliver(3, race.fast[3])
    assert isinstance(race.outcome, Found)
    assert race.client.core.is_idle
    race.answer_full_round()  # The test's client notices a second outcome.
    counts = race.client.core.counts
    assert (counts["reads_fast"], counts["reads_settled"]) == (0, 1)


def test_the_full_round_ends_the_read_and_its_fast_round(race):
    race.answer_full_round()
    assert isinstance(race.outcome, Found)
    assert race.client.core.is_idle
    race.client.deliver(3, race.fast[3])


@pytest.mark.parametrize("is_closed", [False, True])
def test_a_read_without_further_answers_fails_once(race, is_closed):
    if is_closed:
        race.client.core.abandon(race.cluster.now_us)
    else:
        race.wait(race.cluster.configuration.op_time_us)
    race.client.take()
    assert isinstance(race.outcome, Failed)
    assert race.client.core.is_idle


def test_only_one_round_goes_on_in_the_next_epoch(race):
    following = amend.set_limits(race.cluster.configuration, "w1", {"keys_max": 9})
    moved = move_to_epoch(race.client.core, [following], race.cluster.now_us)
    assert [tokens for _, tokens, _ in moved.unsent_reads()] == [["read"]]
