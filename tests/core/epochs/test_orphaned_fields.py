"""§9, former keys 6 and lone orphans: reads of a shared key beside an entry that nodes may not confirm."""

from types import SimpleNamespace

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Missed, Written
from quorumcache.core.config import amend
from quorumcache.core.types.digests import bucket_of
from quorumcache.ops.lone_orphans import lone_orphan_in, may_have_orphans
from sim.base.record import OK, UNKNOWN
from sim.protocol.checkers.node_convergence import NodeConvergence
from tests.support.cluster import slot
from tests.support.epoch_change import Move, with_nodes
from tests.support.fields import base_slot, configuration, delete_key, put, slot_at, value_of
from tests.support.group import keep_up
from tests.support.steps import S, finish

A, B, C, Z = range(4)


def run_with_commits_at(client, nodes):
    """Deliver the client's requests, but its commits only to `nodes`. Return the others as (node, commit)."""
    delayed = []
    for _ in range(10):
        for node, request in client.take():
            if isinstance(request, m.Commit) and node not in nodes:
                delayed.append((node, request))
            else:
                client.deliver(node, request)
    return delayed


def change_epoch(move):
    for step in (move.seal, move.activate):
        for node in range(4):
            step(node)
    return move.new


@pytest.mark.parametrize("retired", ["w2", "w3"], ids=["deleter_retired", "control"])
def test_a_deletion_that_a_read_has_shown_stays(retired):
    """C has an open promise for a set's base, and a floor above it. Only A and the liar Z get a deletion by w2."""
    before = configuration(shards=1)
    move = Move(amend.retire_writer(before, retired), before)
    old, creator, deleter = move.old, move.old.client("w1"), move.old.client("w2")
    token = put(creator, "set", b"member")
    creation = run_with_commits_at(creator, {A, B, Z})
    assert isinstance(creator.outcomes[token], Written)
    old.now_us += 1000
    delete_key(deleter, "set")
    run_with_commits_at(deleter, {A, Z})
    old.now_us += 1000
    assert creator.set("page", b"v")
    old.now_us += 2 * S + 1000
    old.nodes[C].slots.drop(slot("page"), evicted=True)
    cluster = change_epoch(move)

    cluster.down = {B}  # B is slow, and so are the commits to C.
    client = cluster.client("w1")
    client.core.read(base_slot("set"), token := object(), full=True)
    delayed = run_with_commits_at(client, {A, Z})
    if token not in client.outcomes:
        for node, commit in delayed:
            client.deliver(node, commit)
    assert finish(client, token) == Missed(3), "the key is certainly absent"

    for _, commit in creation:  # Z sends C the creation, and then repeats B's answers.
        cluster.answer(C, m.Commit(1, cluster.configuration.digest, commit.bundles))
    cluster.lies[Z] = lambda request, _: cluster.nodes[B].handle(request, cluster.now_us)
    cluster.down = {A}  # A is slow.
    assert value_of(cluster.client(), "set") is None


def set_after_replacements(nodes, members_count=1, unfinished=b"unfinished"):
    """Only A stores the last add. It is cut off while the group changes to `nodes`."""
    before = configuration(shards=1)
    move = Move(with_nodes(before, nodes), before)
    client = move.old.client()
    tokens = [put(client, "set", b"%d" % number) for number in range(members_count)]
    assert all(isinstance(finish(client, token), Written) for token in tokens)
    move.old.now_us += 1000
    put(client, "set", unfinished)
    run_with_commits_at(client, {A})
    move.old.now_us += 60 * S
    report = move.report
    move.report = lambda peer, *rest: None if peer == A else report(peer, *rest)
    cluster = change_epoch(move)
    keep_up(cluster, 10)
    return cluster


async def lone_orphan_of(cluster):
    async def ask_all(nodes, request, expected):
        replies = {node: cluster.answer(node, request) for node in nodes}
        return {node: reply for node, reply in replies.items() if isinstance(reply, expected)}

    sessions = SimpleNamespace(configuration=cluster.configuration, new_id=lambda: 1, ask_all=ask_all)
    return await lone_orphan_in(sessions, cluster.nodes[A].verifier, base_slot("set"))


@pytest.mark.parametrize(("members_count", "member"), [(1, b"new"), (1, b"0"), (600, b"new")])
async def test_a_lone_orphan_is_found_and_a_write_of_its_member_repairs_the_set(members_count, member):
    cluster = set_after_replacements([0, 4, 5, 3], members_count, member)
    assert may_have_orphans(cluster.configuration, cluster.nodes[A].verifier)
    assert await lone_orphan_of(cluster) == (slot_at("set", member), [A], [B, C, Z])
    client = cluster.client()
    assert isinstance(finish(client, put(client, "set", member)), Written)
    assert await lone_orphan_of(cluster) is None
    cluster.down = {Z}
    assert value_of(cluster.client(), "set") == {member, *(b"%d" % number for number in range(members_count))}


async def test_one_replacement_leaves_no_orphan():
    cluster = set_after_replacements([0, 4, 2, 3])
    assert not may_have_orphans(cluster.configuration, cluster.nodes[A].verifier)
    assert await lone_orphan_of(cluster) is None


@pytest.mark.parametrize(("outcome", "loss", "is_excused"), [(UNKNOWN, "", True), (OK, "", False), (OK, "lost", True)])
def test_the_checker_excuses_no_acknowledged_orphan_within_f(outcome, loss, is_excused):
    cluster = set_after_replacements([0, 4, 5, 3])
    chain = list(cluster.nodes[A].verifier.chain.values())
    view = SimpleNamespace(
        configuration=cluster.configuration, chain=chain, evil_headers=set(), excuse_for_loss=lambda *_: loss
    )
    checker = NodeConvergence(view)
    base = base_slot("set")
    fields = [(cluster.nodes[A].slots.current[slot_at("set", b"unfinished")].header, b"")]
    checker.ended(
        SimpleNamespace(type="set", outcome=outcome, overtaken=False, base=base, base_header=b"", fields=fields)
    )
    assert (checker._key(base, [cluster.nodes[node] for node in range(4)]) == "") == is_excused


def test_an_orphaned_base_below_the_floor_does_not_keep_a_node_from_catching_up() -> None:
    """Z has dropped a set whose signers are replaced. A later member is complete at the others, and one is down."""
    cluster = set_after_replacements([0, 4, 5, 3], unfinished=b"0")
    client, slots, base = cluster.client(), cluster.nodes[Z].slots, base_slot("set")
    assert isinstance(finish(client, put(client, "set", b"0")), Written)
    cluster.now_us += 60 * S
    slots.drop(base, evicted=True)
    assert isinstance(finish(client, put(client, "set", b"later")), Written)
    written_us = cluster.now_us
    cluster.down = {C}
    keep_up(cluster, 30)
    assert slots.shard(base).caught_up_us > written_us
    assert slots.is_stranded(base), "so it gives no evidence against the later member"
    cluster.down = set()
    keep_up(cluster, 30)
    cluster.down = {A}
    assert value_of(cluster.client(), "set") == {b"0", b"later"}


@pytest.mark.parametrize("nodes", [[0, 4, 5, 3], [0, 4, 2, 3]], ids=["orphaned_base", "ordinary_base"])
def test_a_field_on_the_second_page_of_a_bucket_strands_its_key(nodes: list[int]) -> None:
    """Z has dropped a map, and its floor covers the first page. Unless it strands the key, it helps a liar end it."""
    value = bytes(1_000_000)
    names = [name for name in (b"%d" % n for n in range(4000)) if bucket_of(slot_at("map", name)) == 0]
    names.sort(key=lambda name: slot_at("map", name))
    *first_page, last = names[: m.REPLY_VALUES_BYTES_MAX // len(value) + 1]
    before = configuration(shards=1)
    move = Move(with_nodes(before, nodes), before)
    client = move.old.client()
    for name in first_page:
        assert isinstance(finish(client, put(client, "map", name, value)), Written)
    move.old.now_us += 60 * S
    cluster = change_epoch(move)
    cluster.now_us += 60 * S
    client, slots, base = cluster.client(), cluster.nodes[Z].slots, base_slot("map")
    slots.drop(base, evicted=True)
    assert isinstance(finish(client, put(client, "map", last, value)), Written)
    written_us = cluster.now_us
    cluster.down = {C}
    keep_up(cluster, 30)
    assert (slots.shard(base).caught_up_us > written_us, slots.is_stranded(base)) == (True, True)
