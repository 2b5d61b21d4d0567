"""The wait of a refused field grows beside a far node, and not beside a dead one (§14, waits, rule 9)."""

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Written
from tests.support.cluster import Client
from tests.support.fields import cluster_of, evict_at, put


def ms_to_add(client: Client, round_trips_ms: tuple[int, ...]) -> int:
    """Add a member to a set while each answer takes its node's round trip. Return the milliseconds that it took."""
    token = put(client, "set", b"new")
    arrivals: dict[int, list[tuple[int, m.Request]]] = {}
    ms = 0
    while token not in client.outcomes:
        ms += 1
        client.cluster.now_us += 1000
        client.core.wake(client.cluster.now_us)
        for node, request in client.take():
            arrivals.setdefault(ms + round_trips_ms[node], []).append((node, request))
        for node, request in arrivals.pop(ms, ()):
            client.deliver(node, request)
    assert isinstance(client.outcomes[token], Written)
    return ms


def test_a_liar_that_invents_a_rival_and_then_a_floor_cannot_keep_a_key_from_being_created():
    cluster = cluster_of()
    seen = set()

    def refuse(request: m.Request, reply: m.Reply) -> m.Reply:
        if type(request) is not m.Prepare:
            return reply
        claim = (m.BELOW_FLOOR, cluster.now_us) if request.headers[0] in seen else (m.BUSY, 1)
        seen.add(request.headers[0])
        refusals = [m.Refusal(position, *claim) for position in range(len(request.headers))]
        return m.PrepareReply(request.id, reply.clock_us, b"\0", b"", refusals)

    cluster.lies[0] = refuse
    assert ms_to_add(cluster.client(), (1, 1, 1, 300)) > 300


def test_the_wait_for_a_dead_node_does_not_grow_while_an_evicted_key_is_created_again():
    cluster = cluster_of()
    ms_to_add(cluster.client(), (0, 0, 0, 0))
    cluster.advance(20_000_000)
    evict_at(cluster, 0, "set")
    evict_at(cluster, 1, "set")
    cluster.down = {3}
    assert ms_to_add(cluster.client("w2"), (300, 300, 300, 300)) < 1600
