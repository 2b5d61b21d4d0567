"""§9, former keys: a writer that has left cannot end later fields with a certificate that it kept."""

from dataclasses import replace

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import UNAVAILABLE, Missed, Written
from quorumcache.core.config import RightInfo, amend
from quorumcache.core.model import Entry, header_expires_at
from quorumcache.core.node.upkeep import adoption
from quorumcache.core.proofs import certificate
from tests.support.cluster import Client, Cluster, key_of
from tests.support.epoch_change import Move, with_nodes
from tests.support.fields import base_slot, configuration, delete_key, expire_key, put, read, value_of
from tests.support.group import keep_up
from tests.support.steps import S, finish

LIAR = 3


def after_retirement(
    holders: set[int],
    nodes: tuple[int, ...] = (0, 1, 2, 3),
    *,
    ttl_s: int = 0,
    new_ttl_s: int = 0,
    leave=amend.retire_writer,
    age_s: int = 8,
) -> tuple[Move, m.Commit]:
    """Give only `holders` w2's deletion of a set, or its `new_ttl_s`. Retire w2 `age_s` later. Return the commit."""
    before = configuration(shards=1)
    after = replace(leave(before, "w2"), nodes=with_nodes(before, list(nodes)).nodes)
    move, kept = Move(after, before), []
    staying, leaving, answer = move.old.client("w1"), move.old.client("w2"), move.old.answer
    finish(staying, put(staying, "set", b"early"))
    if ttl_s:
        finish(leaving, expire_key(leaving, "set", move.old.now_us + ttl_s * S))

    def holding_back(node: int, request: m.Request) -> m.Reply | None:
        if isinstance(request, m.Commit) and node not in holders:
            kept.append(request)
            return None
        return answer(node, request)

    move.old.answer, move.old.now_us = holding_back, move.old.now_us + 1000
    if new_ttl_s:
        expire_key(leaving, "set", move.old.now_us + new_ttl_s * S)
    else:
        delete_key(leaving, "set")
    leaving.run()
    move.old.now_us += age_s * S
    for step in (move.seal, move.activate):
        for index in range(4):
            step(index)
    own = next(each for each in kept if each.bundles[0].certificate.writer == key_of("w2").public)
    return move, m.Commit(1, after.digest, own.bundles)


def write_much_later(cluster: Cluster, absent: int) -> None:
    cluster.down = {absent}
    cluster.advance(10 * S)
    client = cluster.client()
    assert isinstance(finish(client, put(client, "set", b"later")), Written)
    cluster.down = set()


def test_neither_a_commit_nor_a_reader_spreads_a_deletion_that_only_a_liar_shows() -> None:
    move, commit = after_retirement({LIAR})
    write_much_later(move.new, LIAR)
    for index in range(LIAR):
        assert move.new.answer(index, commit).codes[0] == m.ORPHAN
        move.new.ask_questions(index)
    client = move.new.client()
    finish(client, put(client, "set", b"late"))
    client.core.read(base_slot("set"), "full", full=True)
    finish(client, "full")
    assert value_of(client, "set") == {b"early", b"later", b"late"}


def test_a_successor_does_not_take_the_deletion_from_the_party_that_it_replaces() -> None:
    move, _ = after_retirement({LIAR}, nodes=(0, 1, 2, 4))
    assert not move.new.nodes[3].slots.keys[base_slot("set")].is_deleted


def test_a_deletion_that_f_plus_one_nodes_hold_still_spreads() -> None:
    move, commit = after_retirement({0, 1})
    move.new.answer(2, commit)
    move.new.ask_questions(2)
    assert move.new.nodes[2].slots.keys[base_slot("set")].is_deleted


def test_a_node_that_missed_the_later_fields_does_not_become_the_liars_second_holder() -> None:
    move, commit = after_retirement(set())
    cluster = move.new
    write_much_later(cluster, 0)
    (bundle,) = commit.bundles
    shown = m.FullAnswer(Entry(bundle.items[0].header, bundle.items[0].salted, bundle.certificate, 0, b""), 0)

    def lie(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.ReadFull):
            return m.ReadFullReply(reply.id, reply.clock_us, [shown])
        return cluster.nodes[0].handle(request, cluster.now_us)

    cluster.lies[LIAR] = lie
    for index in range(LIAR):
        cluster.answer(index, commit)
        cluster.ask_questions(index)
        assert not cluster.nodes[index].slots.keys[base_slot("set")].is_deleted


@pytest.mark.parametrize("leave", [amend.retire_writer, amend.revoke_writer])
@pytest.mark.parametrize("new_ttl_s", [0, 2000])
@pytest.mark.parametrize(("age_s", "code"), [(6, m.OK), (8, m.ORPHAN)])
def test_an_end_needs_no_holders_while_it_is_young(age_s: int, code: int, new_ttl_s: int, leave) -> None:
    move, commit = after_retirement(set(), new_ttl_s=new_ttl_s, leave=leave, age_s=age_s)
    assert [move.new.answer(index, commit).codes[0] for index in range(4)] == [code] * 4


def test_a_held_back_time_to_live_needs_holders_once_its_writer_may_only_write() -> None:
    def without_delete(before, name: str):
        spaces = tuple(replace(x, writers=("w1",)) for x in before.namespaces)
        return amend.successor_of(before, namespaces=spaces, rights=(RightInfo((name,), "set", ("read", "write")),))

    move, commit = after_retirement(set(), new_ttl_s=2000, leave=without_delete)
    assert [move.new.answer(index, commit).codes[0] for index in range(4)] == [m.ORPHAN] * 4


def test_a_deletion_that_no_node_holds_is_not_taken() -> None:
    move, commit = after_retirement(set())
    for index in range(4):
        move.new.answer(index, commit)
        move.new.ask_questions(index)
    assert value_of(move.new.client(), "set") == {b"early"}


@pytest.mark.parametrize("leave", [amend.retire_writer, amend.revoke_writer])
@pytest.mark.parametrize("ttl_s", [0, 1000])
def test_a_lone_deletion_without_later_fields_spreads_while_a_node_is_down(ttl_s: int, leave) -> None:
    cluster = after_retirement({0}, ttl_s=ttl_s, leave=leave)[0].new
    cluster.down = {3}
    keep_up(cluster, 90)
    assert not any(cluster.nodes[index].slots.keys for index in range(3))
    client = cluster.client()
    finish(client, put(client, "set", b"new"))
    assert value_of(client, "set") == {b"new"}


@pytest.mark.parametrize("new_ttl_s", [0, 1])
def test_a_revoked_writers_lone_end_is_undone_if_all_other_nodes_have_the_key(new_ttl_s: int) -> None:
    cluster = after_retirement({0}, new_ttl_s=new_ttl_s, leave=amend.revoke_writer)[0].new
    keep_up(cluster, 120)
    cluster.down = {3}
    assert value_of(cluster.client(), "set") == {b"early"}


@pytest.mark.parametrize("new_ttl_s", [0, 55])
def test_a_liar_cannot_keep_a_revoked_writers_end_until_a_node_is_down(new_ttl_s: int) -> None:
    move, commit = after_retirement({LIAR}, new_ttl_s=new_ttl_s, leave=amend.revoke_writer)
    cluster = move.new
    cluster.down = {0}
    cluster.now_us += 60 * S
    for index in (1, 2):
        cluster.answer(index, commit)
        cluster.ask_questions(index)
        assert cluster.answer(index, commit).codes[0] == m.ORPHAN


@pytest.mark.parametrize(("ttl_s", "spreads"), [(0, False), (3000, False), (1000, True)])
def test_a_lone_time_to_live_spreads_only_if_it_prolongs_the_key(ttl_s: int, spreads: bool) -> None:
    cluster = after_retirement({LIAR}, ttl_s=ttl_s, new_ttl_s=2000)[0].new
    keep_up(cluster, 10)
    expiries = {header_expires_at(node.slots.current[base_slot("set")].header) for node in cluster.nodes.values()}
    assert len(expiries) == (1 if spreads else 2)


def test_a_lone_first_time_to_live_loses_nothing_while_a_node_is_down() -> None:
    cluster = after_retirement({0}, new_ttl_s=2000)[0].new
    cluster.down = {3}
    keep_up(cluster, 10)
    assert read(cluster.client(), base_slot("set")).vouchers <= cluster.configuration.f
    cluster.down = set()
    assert value_of(cluster.client(), "set") == {b"early"}


def beside_a_lone_deletion(ttl_s: int = 0) -> tuple[Cluster, Client]:
    """Let only the correct node 0 get the deletion, and miss a later field. Stop node 3. A write then fails."""
    cluster = after_retirement({0}, ttl_s=ttl_s)[0].new
    write_much_later(cluster, 0)
    cluster.down = {3}
    keep_up(cluster, 60)
    client = cluster.client()
    failure = finish(client, put(client, "set", b"refused"))
    assert failure.kind == UNAVAILABLE
    assert "the nodes disagree about the key (it is on n1, n2; it is not on n0; n3 did not" in failure.detail
    return cluster, client


@pytest.mark.parametrize("ttl_s", [0, 1000])
def test_a_key_with_a_lone_deletion_is_whole_once_all_nodes_answer(ttl_s: int) -> None:
    cluster, client = beside_a_lone_deletion(ttl_s)
    assert read(client, base_slot("set")).vouchers <= cluster.configuration.f
    cluster.down = set()
    keep_up(cluster, 60)
    cluster.down = {1}
    finish(client, put(client, "set", b"late"))
    assert value_of(client, "set") == {b"early", b"later", b"late"}


def test_a_present_writer_can_delete_a_key_with_a_lone_deletion() -> None:
    cluster, client = beside_a_lone_deletion()
    keep_up(cluster, 15)
    finish(client, delete_key(client, "set"))
    finish(client, put(client, "set", b"new"))
    assert value_of(client, "set") == {b"new"}


def test_mutant_that_believes_the_certificate_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificate, "is_end_by_former_writer", lambda *_: False)
    with pytest.raises(AssertionError, match="is_deleted"):
        test_a_node_that_missed_the_later_fields_does_not_become_the_liars_second_holder()
    with pytest.raises(AssertionError, match="is_deleted"):
        test_a_successor_does_not_take_the_deletion_from_the_party_that_it_replaces()


def test_mutant_that_ignores_the_fields_of_its_peers_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(adoption.LaterEntries, "_has_quorum", lambda *_: True)
    with pytest.raises(AssertionError, match="is_deleted"):
        test_a_node_that_missed_the_later_fields_does_not_become_the_liars_second_holder()


def test_mutants_that_take_a_revoked_writer_for_a_retired_one_are_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(adoption, "REVOKED_END_AGES", 1000)
    with pytest.raises(AssertionError, match="ORPHAN"):
        test_a_liar_cannot_keep_a_revoked_writers_end_until_a_node_is_down(0)
    monkeypatch.setattr(adoption.Adoption, "_is_outvoted", lambda *_: False)
    with pytest.raises(AssertionError):
        test_a_revoked_writers_lone_end_is_undone_if_all_other_nodes_have_the_key(0)


def test_a_read_ends_if_nodes_adopt_a_deletion_that_they_have_just_refused() -> None:
    cluster = after_retirement({0})[0].new
    client = cluster.client()
    client.core.read(base_slot("set"), "read", full=True)
    asked = dict(client.take())
    for node in range(3):
        client.deliver(node, asked[node])
    for node, write_back in client.take():
        assert client.deliver(node, write_back).codes[0] == m.ORPHAN
    for node in (1, 2, 3):
        cluster.ask_questions(node)
    client.deliver(3, asked[3])
    assert finish(client, "read") == Missed(3)


def test_a_read_ends_if_the_holders_of_a_refused_deletion_forget_it() -> None:
    cluster = after_retirement({0, 1})[0].new
    client, cluster.down = cluster.client(), {3}
    client.core.read(base_slot("set"), "read", full=True)
    client.run()
    for node in (0, 1):
        cluster.nodes[node].slots.drop(base_slot("set"))
    assert finish(client, "read") == Missed(2)


@pytest.mark.parametrize("holders", [{0, 1}, {0}])
def test_a_miss_is_uncertain_only_until_all_holders_have_reaped_an_end(holders: set[int]) -> None:
    cluster, key = after_retirement({*holders, 2})[0].new, base_slot("set")
    cluster.nodes[2].slots.drop(key)
    cluster.down = {3}
    assert read(cluster.client(), key) == Missed(1)
    for node in (0, 1):
        cluster.nodes[node].slots.drop(key)
    assert read(cluster.client(), key) == Missed(3)
