"""§3b: a conditional field replaces no write of its name, and holds up none."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Written
from quorumcache.core.client.pending_write import StampRange
from quorumcache.core.client.write_queue import GAVE_WAY
from quorumcache.core.model import PUT, TIME_US_MAX
from tests.support.cluster import Client, Cluster
from tests.support.fields import base_slot, cluster_of, delete_key, put, remove, slot_at, value_of
from tests.support.steps import S, finish

Sent = list[tuple[int, m.Request]]
NAME = slot_at("map", b"a")


def restore(client: Client, slot: bytes = NAME, since_us: int = 0) -> object:
    token, condition = object(), m.Condition(since_us or client.cluster.now_us, None)
    value = b"old" if slot == NAME else b""
    client.core.write(slot, PUT, value, 0, token, stamp_range=StampRange(0, TIME_US_MAX, condition=condition))
    return token


def deliver(client: Client, sent: Sent, nodes: tuple[int, ...] = (0, 1, 2, 3)) -> list[m.Reply | None]:
    return [client.deliver(node, request) for node, request in sent if node in nodes]


def held(client: Client, kind: type[m.Request]) -> Sent:
    """Run the client until it sends requests of `kind`, and return them. The client then stands still."""
    sent = client.take()
    while not any(isinstance(request, kind) for _, request in sent):
        assert sent or client.core.has_ready()
        deliver(client, sent)
        sent = client.take()
    if client in client.cluster.clients:
        client.cluster.clients.remove(client)
    return sent


def with_map() -> tuple[Cluster, Client, Client]:
    """Return a cluster whose map has the name "b", a restoring client, and a program with the same key."""
    cluster = cluster_of()
    restorer, program = cluster.client(), cluster.client()
    for client in (restorer, program):
        assert isinstance(finish(client, put(client, "map", b"b")), Written)
        cluster.advance(S)
    return cluster, restorer, program


def name_in(cluster: Cluster) -> bytes | None:
    items = value_of(cluster.client("w3"), "map")
    assert isinstance(items, dict)
    return items.get(b"a")


def test_a_conditional_field_creates_its_key_in_two_rounds() -> None:
    restorer = (cluster := cluster_of()).client()
    token = restore(restorer)
    deliver(restorer, held(restorer, m.Prepare))
    deliver(restorer, restorer.take())
    assert isinstance(restorer.outcomes[token], Written)
    assert name_in(cluster) == b"old"


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("value", [b"new", None])
def test_a_conditional_field_gives_way_to_an_entry_or_a_promise(value: bytes | None, is_stored: bool) -> None:
    cluster, restorer, program = with_map()
    token = put(program, "map", b"a", value) if value else remove(program, "map", b"a")
    commits = held(program, m.Commit)
    deliver(program, commits if is_stored else [])
    cluster.advance(S)
    assert finish(restorer, restore(restorer)) == GAVE_WAY
    deliver(program, commits)
    assert isinstance(program.outcomes[token], Written)
    assert name_in(cluster) == value


def test_a_lower_stamp_goes_above_an_open_conditional_promise_at_once() -> None:
    cluster, restorer, program = with_map()
    token = put(program, "map", b"a", b"new")
    prepares = held(program, m.Prepare)
    cluster.advance(1000)
    restore(restorer)
    commits = held(restorer, m.Commit)
    assert {reply.refusals[0].code for reply in deliver(program, prepares)} == {m.RESERVED}
    cluster.clients.append(program)
    assert isinstance(finish(program, token, 20_000), Written)
    deliver(restorer, commits)
    assert name_in(cluster) == b"new"


def test_killed_restores_hold_up_neither_each_other_nor_a_program() -> None:
    cluster, _, program = with_map()
    for _ in range(6):
        restorer = cluster.client()
        finish(restorer, put(restorer, "map", b"b"))
        cluster.advance(1000)
        restore(restorer)
        commits = held(restorer, m.Commit)
        cluster.clients.append(cluster.client(None))  # The next client gets another nonce.
    assert [len(node.slots.open[NAME]) for node in cluster.nodes.values()] == [1] * 4
    cluster.advance(1000)
    token = put(program, "map", b"a", b"new")
    deliver(program, program.take())
    deliver(program, program.take())
    assert isinstance(program.outcomes[token], Written)
    deliver(restorer, commits)
    assert name_in(cluster) == b"new"


def test_a_dead_program_holds_up_its_name_until_its_write_has_ended() -> None:
    cluster, restorer, program = with_map()
    put(program, "map", b"a", b"unconfirmed")
    commits = held(program, m.Commit)
    cluster.advance(6 * S - 1000)
    assert finish(restorer, restore(restorer)) == GAVE_WAY
    cluster.advance(2000)
    assert isinstance(finish(restorer, restore(restorer)), Written)
    assert {reply.codes for reply in deliver(program, commits)} == {bytes([m.OTHER])}


def test_a_dropped_promise_still_counts_for_an_earlier_look() -> None:
    cluster, restorer, program = with_map()
    since_us = cluster.now_us
    put(program, "map", b"a", b"new")
    held(program, m.Commit)
    cluster.advance(8 * S)
    for node in cluster.nodes.values():
        node.slots.drop_old_promises(cluster.now_us, 16)
        assert NAME not in node.slots.open
    assert finish(restorer, restore(restorer, since_us=since_us)) == GAVE_WAY
    assert isinstance(finish(restorer, restore(restorer)), Written)


def test_a_name_of_an_ended_generation_does_not_count() -> None:
    cluster, restorer, program = with_map()
    finish(program, put(program, "map", b"a", b"deleted"))
    cluster.advance(S)
    finish(program, delete_key(program, "map"))
    cluster.advance(S)
    assert isinstance(finish(restorer, restore(restorer)), Written)
    assert name_in(cluster) == b"old"


def test_a_restore_that_loses_the_creation_withdraws_its_base() -> None:
    cluster = cluster_of()
    restorer, program = cluster.client(), cluster.client("w2")
    written = put(program, "map", b"a", b"new")
    first = held(program, m.Prepare)
    cluster.advance(1000)
    restored = restore(restorer)
    second = held(restorer, m.Prepare)
    deliver(restorer, second, (0,))
    deliver(program, first)
    cluster.down.add(3)  # The program needs the node that has granted the other base.
    deliver(restorer, second, (1, 2))
    cluster.clients += [restorer, program]
    assert isinstance(finish(program, written, 2 * S), Written)
    assert finish(restorer, restored) == GAVE_WAY
    assert name_in(cluster) == b"new"


def test_a_liar_cannot_replay_a_field_without_its_condition() -> None:
    cluster, restorer, _ = with_map()
    restore(restorer)
    request = held(restorer, m.PrepareIf)[0][1]
    parts = request.id, request.configuration, request.group, request.writer, request.signature, request.headers
    assert [each.code for each in cluster.answer(0, m.Prepare(*parts)).refusals] == [m.CONFLICT]


def test_a_base_takes_no_condition() -> None:
    _, restorer, _ = with_map()
    assert finish(restorer, restore(restorer, base_slot("map"))) == GAVE_WAY


def test_a_conditional_field_waits_for_a_far_node_that_can_outvote_a_conflict() -> None:
    cluster, restorer, _ = with_map()
    cluster.nodes[0].slots.shard(NAME).dropped.cover(cluster.now_us)
    token = restore(restorer)
    prepares = held(restorer, m.PrepareIf)
    deliver(restorer, prepares, (0, 1, 2))
    cluster.clients.append(restorer)
    cluster.down.add(3)
    cluster.advance(S)
    cluster.down.clear()
    deliver(restorer, prepares, (3,))
    assert isinstance(finish(restorer, token), Written)
    assert name_in(cluster) == b"old"
