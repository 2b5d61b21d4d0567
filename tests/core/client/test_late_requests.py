"""Requests arrive after their operations have ended, for example after an outage (§3, prepare rule 7)."""

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Found, Written
from tests.support.cluster import START_US, Client, Cluster


def write_in_vain(client: Client, count: int) -> list[tuple[int, m.Request]]:
    """Let `count` writes of one key run out of time. Return their requests, which the network holds back."""
    cluster, held = client.cluster, dict[tuple[int, int], m.Request]()
    for number in range(count):
        token = client.write("k", b"%d" % number)
        while token not in client.outcomes:
            for node, request in client.take():
                held[node, request.id] = request
            cluster.now_us = client.core.deadline_us or cluster.now_us
            client.core.wake(cluster.now_us)
            client.take()
    return [(node, request) for (node, _), request in held.items()]


def test_a_client_is_not_refused_for_its_own_late_requests() -> None:
    """A client can write as soon as the nodes are back, however many of its writes failed before."""
    cluster = Cluster()
    client = cluster.client()
    late = write_in_vain(client, 6)
    back_us = cluster.now_us
    for node, request in late:
        client.deliver(node, request)
    assert isinstance(client.set("k", b"v"), Written)
    assert cluster.now_us == back_us > START_US
    found = client.get("k")
    assert isinstance(found, Found)
    assert found.salted[16:] == b"v"
    assert len(cluster.nodes[0].slots.open) == 0


def test_a_replaced_promise_is_not_granted_again_and_the_shards_floor_does_not_rise() -> None:
    cluster = Cluster()
    client = cluster.client()
    late = write_in_vain(client, 6)
    for node, request in late:
        client.deliver(node, request)
    node = cluster.nodes[0]
    floor_us = max(shard.floor_us for shard in node.slots.shards)
    first = next(request for number, request in late if number == 0 and isinstance(request, m.Prepare))
    reply = cluster.answer(0, first)
    assert isinstance(reply, m.PrepareReply)
    assert [refusal.code for refusal in reply.refusals] == [m.BELOW_FLOOR]
    assert max(shard.floor_us for shard in node.slots.shards) == floor_us == 0


def test_other_clients_of_the_key_keep_their_promises() -> None:
    """A node drops a client's promise to make room only for later writes of the same client.

    Here five clients share a writer's key, and so its limit of four open promises in the slot.
    """
    cluster = Cluster()
    clients = [cluster.client() for _ in range(5)]
    for client in clients:
        client.write("k", b"v")
        client.deliver(*next(each for each in client.take() if each[0] == 0))
    assert len(next(iter(cluster.nodes[0].slots.open.values()))) == 4
