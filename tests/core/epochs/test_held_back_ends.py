"""§9, former keys: a writer that has left cannot end a shared key with a certificate that it kept."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import UNAVAILABLE
from quorumcache.core.config import amend
from quorumcache.core.proofs import certificate
from tests.support.cluster import Client, Cluster, key_of
from tests.support.epoch_change import Move, with_nodes
from tests.support.fields import base_slot, configuration, delete_key, put, read, value_of
from tests.support.group import keep_up
from tests.support.steps import finish

LIAR = 3


def after_retirement(holders: set[int], nodes: tuple[int, ...] = (0, 1, 2, 3)) -> tuple[Move, m.Commit]:
    """Let only `holders` get w2's deletion of a set. Retire w2, and return the commit for the next epoch."""
    before = configuration(shards=1)
    after = amend.successor_of(
        before, nodes=with_nodes(before, list(nodes)).nodes, writers=amend.retire_writer(before, "w2").writers
    )
    move, kept = Move(after, before), []
    staying, leaving, answer = move.old.client("w1"), move.old.client("w2"), move.old.answer
    finish(staying, put(staying, "set", b"early"))

    def holding_back(node: int, request: m.Request) -> m.Reply | None:
        if isinstance(request, m.Commit) and node not in holders:
            kept.append(request)
            return None
        return answer(node, request)

    move.old.answer, move.old.now_us = holding_back, move.old.now_us + 1000
    delete_key(leaving, "set")
    leaving.run()
    for step in (move.seal, move.activate):
        for index in range(4):
            step(index)
    assert kept[0].bundles[0].certificate.writer == key_of("w2").public
    return move, m.Commit(1, after.digest, kept[0].bundles)


def test_neither_a_commit_nor_a_reader_spreads_a_deletion_that_only_a_liar_shows() -> None:
    move, commit = after_retirement({LIAR})
    for index in range(LIAR):
        assert move.new.answer(index, commit).codes[0] == m.ORPHAN
        move.new.ask_questions(index)
    client = move.new.client()
    finish(client, put(client, "set", b"late"))
    client.core.read(base_slot("set"), "full", full=True)
    finish(client, "full")
    assert value_of(client, "set") == {b"early", b"late"}


def test_a_successor_does_not_take_the_deletion_from_the_party_that_it_replaces() -> None:
    move, _ = after_retirement({LIAR}, nodes=(0, 1, 2, 4))
    assert not move.new.nodes[3].slots.keys[base_slot("set")].is_deleted


def test_a_deletion_that_f_plus_one_nodes_hold_still_spreads() -> None:
    move, commit = after_retirement({0, 1})
    move.new.answer(2, commit)
    move.new.ask_questions(2)
    assert move.new.nodes[2].slots.keys[base_slot("set")].is_deleted


def beside_a_lone_deletion() -> tuple[Cluster, Client]:
    """Let only the correct node 0 get the deletion, and stop node 3. A write then fails."""
    cluster = after_retirement({0})[0].new
    cluster.down = {3}
    keep_up(cluster, 60)
    client = cluster.client()
    failure = finish(client, put(client, "set", b"refused"))
    assert failure.kind == UNAVAILABLE
    assert "Bring back the nodes that are down, or delete the key" in failure.detail
    return cluster, client


def test_a_key_with_a_lone_deletion_is_whole_once_all_nodes_answer() -> None:
    cluster, client = beside_a_lone_deletion()
    assert read(client, base_slot("set")).vouchers <= cluster.configuration.f
    cluster.down = set()
    keep_up(cluster, 60)
    cluster.down = {1}
    finish(client, put(client, "set", b"late"))
    assert value_of(client, "set") == {b"early", b"late"}


def test_a_present_writer_can_delete_a_key_with_a_lone_deletion() -> None:
    cluster, client = beside_a_lone_deletion()
    keep_up(cluster, 15)
    finish(client, delete_key(client, "set"))
    finish(client, put(client, "set", b"new"))
    assert value_of(client, "set") == {b"new"}


def test_mutant_that_believes_the_certificate_is_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(certificate, "is_end_by_former_writer", lambda *_: False)
    with pytest.raises(AssertionError, match="ORPHAN"):
        test_neither_a_commit_nor_a_reader_spreads_a_deletion_that_only_a_liar_shows()
    with pytest.raises(AssertionError, match="is_deleted"):
        test_a_successor_does_not_take_the_deletion_from_the_party_that_it_replaces()
