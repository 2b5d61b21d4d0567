"""The owner's side of a transaction (§18, rules 1 to 6)."""

import itertools
from dataclasses import replace

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.coordinator import Coordinator
from quorumcache.core.client.exact.draft import Changer, Replacement
from quorumcache.core.client.outcome import Committed, Conflict, Failed, Found, Versioned, Versions
from quorumcache.core.config import Limits, NamespaceInfo, RightInfo
from quorumcache.core.model import PUT, header_expires_at
from quorumcache.core.node.state import NodeLimits
from tests.core.transactions import begin, marks_in, outcome_of, play, run, stall, value_of
from tests.support.cluster import Client, Cluster
from tests.support.exact import exact_configuration, lock_slot

A, B, C = map(lock_slot, "abc")


@pytest.mark.parametrize(
    ("written", "read", "rounds"),
    [("", "a", 1), ("", "ab", 2), ("a", "a", 4), ("a", "b", 8), ("ab", "", 12), ("ab", "c", 13)],
)
def test_round_trips_are_those_of_the_protocol(written: str, read: str, rounds: int) -> None:
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    token = begin(client, dict.fromkeys(written, b"v"), {lock_slot(key): b"" for key in read})
    assert len(play(client, 99)) == rounds
    found = run(client, lambda token: client.core.transactions.read(list(map(lock_slot, written)), token))
    assert isinstance(found, Versions)
    assert client.outcomes[token] == Committed({slot: each.version for slot, each in found.by_slot.items()})
    assert not marks_in(cluster)
    assert client.core.is_idle


def test_rule_3_a_conflict_after_the_marks_keeps_the_old_versions() -> None:
    cluster = Cluster(configuration=exact_configuration())
    client, other = cluster.client(), cluster.client()
    first = outcome_of(client, begin(client, {"a": b"1", "b": b"1"}))
    assert isinstance(first, Committed)
    token = begin(client, {"a": b"2", "b": None}, {C: b""})
    play(client, 4)
    outcome_of(other, begin(other, {"c": b"new"}))
    conflict = outcome_of(client, token)
    assert isinstance(conflict, Conflict)
    assert conflict.current[C].value == b"new"
    assert not marks_in(cluster)
    assert outcome_of(other, begin(other, {}, first.versions)) == Committed({})


def test_commits_of_one_client_on_the_same_keys_take_turns_across_groups() -> None:
    configuration = replace(exact_configuration(nodes=7), shards=64)
    assert configuration.group_of(A) is not configuration.group_of(B)
    client = Cluster(configuration=configuration).client()
    tokens = [begin(client, {"a": value, "b": value}) for value in (b"1", b"2", b"3")]
    assert all(isinstance(outcome_of(client, token), Committed) for token in tokens)
    assert value_of(client, "a") == value_of(client, "b") == b"3"


@pytest.mark.parametrize(("rounds", "kind"), [(2, "unavailable"), (5, "unknown"), (8, "committed")])
def test_a_closed_client_reports_how_far_it_got(rounds: int, kind: str) -> None:
    cluster = Cluster(configuration=exact_configuration())
    client, token = stall(cluster, {"a": b"1", "b": b"1"}, rounds)
    client.core.abandon(cluster.now_us)
    outcome = (client.outcomes | dict(client.core.done))[token]
    assert (outcome.kind if isinstance(outcome, Failed) else type(outcome).__name__.lower()) == kind


def test_marks_keep_to_the_limits_of_the_namespace() -> None:
    spaces = (NamespaceInfo("locks", "exact", value_bytes_max=2000, ttl_s_max=2),)
    cluster = Cluster(configuration=replace(exact_configuration(), namespaces=spaces))
    client = cluster.client()
    size = (2000 - 200 - len(A + B)) // 2  # As docs/reference/limits.md says.

    def write(size: int) -> object:
        writes = dict.fromkeys([A, B], Replacement(PUT, bytes(size), cluster.now_us + 1_000_000))
        return run(client, lambda token: client.core.transactions.commit({}, writes, token))

    assert [type(write(each)) for each in (size, size, size + 100)] == [Committed, Committed, Failed]
    cluster.advance(1_500_000)
    assert value_of(client, "a") is None


@pytest.mark.parametrize("role", ["write", "admin"])
def test_marks_keep_to_the_ttl_limit_of_a_writer_unless_it_is_an_admin(role: str) -> None:
    usual = exact_configuration()
    writers = tuple(replace(each, limits=Limits(ttl_s_max=2)) for each in usual.writers)
    cluster = Cluster(configuration=replace(usual, writers=writers, rights=(RightInfo(("w1",), "locks", may=(role,)),)))
    client = cluster.client()
    writes = dict.fromkeys([A, B], Replacement(PUT, b"1", cluster.now_us + 1_000_000))
    client.core.transactions.commit({}, writes, object())
    for _ in range(10):
        if not marks_in(cluster):
            play(client, 1)
    life_us = max(header_expires_at(held.header) for _, held in cluster.nodes[0].slots) - cluster.now_us
    assert (life_us > 3_000_000) == (role == "admin")


def test_full_nodes_refuse_a_new_transaction_but_finish_stalled_ones_and_accept_deletions() -> None:
    cluster = Cluster(configuration=exact_configuration())
    for index in range(4):
        cluster.start(index, floor_us=0, limits=NodeLimits(bytes_max=100_000))
    stall(cluster, {"a": bytes(30_000), "b": bytes(30_000)}, 7)
    client = cluster.client()
    count = next(i for i in range(99) if isinstance(outcome_of(client, begin(client, {f"{i}": b"v"})), Failed))
    refused = outcome_of(client, begin(client, {"0": b"w", "1": bytes(5000)}))
    assert isinstance(refused, Failed)
    assert (refused.kind, "has no room" in refused.detail) == ("unavailable", True)
    assert value_of(client, "a") == bytes(30_000)
    assert not marks_in(cluster)
    assert isinstance(outcome_of(client, begin(client, {f"{count - 1}": None})), Committed)


def test_a_client_rests_once_after_a_streak_of_commits() -> None:
    cluster = Cluster(configuration=exact_configuration())
    client, rests = cluster.client(), []
    for _ in range(8):
        token = begin(client, {"a": b"1", "b": b"1"})
        rests.append(not play(client, 1))
        cluster.now_us += 250_000
        client.core.wake(cluster.now_us)
        assert isinstance(outcome_of(client, token), Committed)
    assert rests == [False] * 5 + [True, False, False]


def test_rule_3_a_value_that_expires_before_it_is_marked_causes_a_conflict() -> None:
    """Otherwise one transaction extends a lease, although another one has already acted on the lease's end."""
    cluster = Cluster(configuration=exact_configuration())
    client, other = cluster.client(), cluster.client()
    lease = {A: Replacement(PUT, b"lease", cluster.now_us + 500_000)}
    first = run(client, lambda token: client.core.transactions.commit({}, lease, token))
    assert isinstance(first, Committed)
    token = begin(client, {"a": b"extended", "b": b"work"}, first.versions)
    play(client, 1)
    cluster.now_us += 1_000_000
    assert isinstance(outcome_of(other, begin(other, {"c": b"taken over"}, {A: b""})), Committed)
    assert outcome_of(client, token) == Conflict({A: Versioned(None, 0, b"")})
    assert not marks_in(cluster)
    assert value_of(other, "a") is value_of(other, "b") is None


def test_large_marks_are_written_in_several_rounds_each_with_its_own_time_limit() -> None:
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    token = begin(client, dict.fromkeys("abc", bytes(600_000)))
    play(client, 1)
    for count in (1, 2, 3):
        cluster.now_us += client.core.configuration.op_time_us // 2
        play(client, 3)
        assert marks_in(cluster) == count
    assert isinstance(outcome_of(client, token), Committed)
    assert not marks_in(cluster)


def test_old_values_count_for_the_limit_of_bytes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumcache.core.client.transaction.commit.WRITTEN_BYTES_MAX", 200)
    client = Cluster(configuration=exact_configuration()).client()
    assert isinstance(outcome_of(client, begin(client, dict.fromkeys("ab", bytes(100)))), Committed)
    refused = outcome_of(client, begin(client, {"a": b"1", "b": None}))
    assert isinstance(refused, Failed)
    assert "201 bytes together" in refused.detail


def test_a_refused_decision_leaves_no_mark(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = Cluster(configuration=exact_configuration())
    client, swaps, exact = cluster.client(), itertools.count(1), Coordinator.exact

    def refuse_the_third(core: Coordinator, slot: bytes, change: Changer, token: object) -> None:
        if next(swaps) == 3:
            core.deny(token, "too many writes")
        else:
            exact(core, slot, change, token)

    monkeypatch.setattr(Coordinator, "exact", refuse_the_third)
    assert isinstance(outcome_of(client, begin(client, {"a": b"1", "b": b"1"})), Failed)
    assert not marks_in(cluster)
    assert value_of(client, "a") is None


def read_and_begin(client: Client, read: str = "ab") -> object:
    """Read keys, and queue a commit that expects their versions and writes a and b."""
    found = run(client, lambda token: client.core.transactions.read(list(map(lock_slot, read)), token))
    assert isinstance(found, Versions)
    return begin(client, {"a": b"new", "b": b"new"}, {slot: each.version for slot, each in found.by_slot.items()})


def rounds_until(client: Client, token: object) -> int:
    for rounds in range(1, 30):
        play(client, 1)
        client.core.flush(client.cluster.now_us)
        if token in client.outcomes or token in dict(client.core.done):
            return rounds
    raise AssertionError("the operation does not end")


@pytest.mark.parametrize(
    ("read", "pause_us", "rounds"), [("ab", 0, 5), ("abc", 0, 6), ("ab", 1_300_000, 6), ("a", 0, 6)]
)
def test_an_early_answer_holds_although_the_owner_dies(read: str, pause_us: int, rounds: int) -> None:
    cluster = Cluster(configuration=exact_configuration())
    client, writer, reader = cluster.client(), cluster.client("w2"), cluster.client(None)
    token = read_and_begin(client, read)
    cluster.now_us += pause_us
    assert rounds_until(client, token) == rounds
    assert isinstance(dict(client.core.done)[token], Committed)
    assert marks_in(cluster) == 2
    cluster.clients.remove(client)
    assert [value_of(each, key) for each in (reader, writer) for key in "ba"] == [b"new"] * 4
    assert not marks_in(cluster)


def test_the_owner_reads_its_values_during_the_release() -> None:
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    rounds_until(client, read_and_begin(client))
    client.core.transactions.read_value(A, token := object())
    assert rounds_until(client, token) == 1
    found = outcome_of(client, token)
    assert isinstance(found, Found)
    assert found.salted[16:] == b"new"
    assert not marks_in(cluster)
    assert not client.core.transactions.releasing
    assert client.core.is_idle


@pytest.mark.parametrize("changed", "abc")
@pytest.mark.parametrize("writes", [1, 40])
def test_rule_1_an_outdated_entry_gives_a_conflict_that_names_its_key(changed: str, writes: int) -> None:
    cluster = Cluster(configuration=exact_configuration())
    client, other = cluster.client(), cluster.client("w2")
    token = read_and_begin(client, "abc")
    for _ in range(writes):
        cluster.now_us += 5000
        outcome_of(other, begin(other, {changed: b"theirs"}))
    conflict = outcome_of(client, token)
    assert isinstance(conflict, Conflict)
    assert list(conflict.current) == [lock_slot(changed)]
    assert not marks_in(cluster)
    assert [value_of(other, key) for key in "abc"] == [b"theirs" if key == changed else None for key in "abc"]


def test_rule_4_the_age_of_recent_entries_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumcache.core.client.transaction.commit.OP_TIMES_MAX", 1)
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    token = read_and_begin(client)
    play(client, 1)
    cluster.now_us += 4_000_000
    assert m.Read in play(client, 99), "the first attempt is too late, and the second begins with a read"
    assert isinstance(outcome_of(client, token), Committed)
