"""A plain key whose end some nodes have reaped is a certain miss, and no other state is (§4, read 3c)."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Missed
from tests.core.client.reads import S, on, plant, raise_floor, read, value
from tests.support import craft
from tests.support.cluster import START_US, Cluster

ENDS = pytest.mark.parametrize("end", [{"value": None}, {"expires_at_us": START_US + 50}], ids=["deleted", "expired"])


@ENDS
def test_two_different_ends_do_not_make_an_acknowledged_value_a_certain_miss(end):
    cluster = Cluster()
    plant(cluster, 2, craft.craft("a", START_US, **end))  # Node 2 lags behind.
    for node in (0, 1, 3):
        plant(cluster, node, craft.craft("a", START_US + 5, b"live"))
    plant(cluster, 1, craft.craft("a", START_US + 8, **end))  # This write stays unfinished.
    cluster.now_us += S
    reaped = [m.FullAnswer(None, START_US + 9)]
    cluster.lies[3] = on(m.ReadFull, lambda _, reply: m.ReadFullReply(reply.id, reply.clock_us, reaped))
    cluster.down = {0}  # Only slow.
    first = read(cluster.client(), "a")
    cluster.lies, cluster.down = {}, {1}
    assert value(read(cluster.client(), "a")) == b"live"
    assert first == Missed(1)


def read_beside_one_floor(f, **entry):
    """Read a key that 2f nodes hold and one has dropped, while f are down."""
    cluster = Cluster(f)
    for node in range(2 * f):
        plant(cluster, node, craft.craft("a", START_US, **entry))
    raise_floor(cluster, 2 * f, "a", START_US)
    cluster.now_us += S
    cluster.down = set(range(2 * f + 1, 3 * f + 1))
    return read(cluster.client(), "a")


@ENDS
@pytest.mark.parametrize("f", [1, 2])
def test_a_partly_reaped_end_has_f_plus_one_vouchers_and_no_header(f, end):
    assert read_beside_one_floor(f, **end) == Missed(f + 1)


@pytest.mark.parametrize("f", [1, 2])
def test_a_partly_evicted_value_stays_an_uncertain_miss(f):
    assert read_beside_one_floor(f) == Missed(1)
