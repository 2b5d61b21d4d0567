"""Clients that meet the marks of a dead, stalled or lying owner (§18, rules 7 to 11)."""

from dataclasses import replace

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.exact.draft import Replacement, Swap
from quorumcache.core.client.outcome import Conflict, Decided, Failed, Found, Listed
from quorumcache.core.client.transaction import resolve
from quorumcache.core.client.transaction.marks import Content, Mark, TransactionIdentity
from quorumcache.core.client.transaction.resolve import swap_all
from quorumcache.core.client.transaction.steps import Actor, Pause, Program, Swaps
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.config.parts import RightInfo
from quorumcache.core.model import PUT
from quorumcache.driver.values import envelope
from tests.core.transactions import begin, marks_in, outcome_of, run, stall, value_of
from tests.support.cluster import Cluster, key_of
from tests.support.exact import ask, exact_configuration, lock_slot, plus, put

WRITES = {"a": b"2", "b": None, "c": b"2"}
OLD, NEW = [b"1", b"1", None], list(WRITES.values())
#: The round trips after which all marks are stored, and after which the decision is locked.
MARKED, DECIDED = 4, 5


@pytest.fixture
def cluster() -> Cluster:
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    outcome_of(client, begin(client, {"a": b"1", "b": b"1"}))
    return cluster


@pytest.mark.parametrize("rounds", range(2, 13))
def test_an_owner_that_dies_leaves_all_or_nothing(cluster: Cluster, rounds: int) -> None:
    stall(cluster, WRITES, rounds)
    cluster.advance(2_000_000)
    reader, writer = cluster.client(None), cluster.client("w2")
    assert [value_of(reader, key) for key in WRITES] == (NEW if rounds > DECIDED else OLD)
    assert [value_of(writer, key) for key in WRITES] == (NEW if rounds >= DECIDED else OLD)
    assert not marks_in(cluster)


def test_rule_7_plain_changes_wait_in_their_order_and_abort_a_stalled_owner(cluster: Cluster) -> None:
    owner, token = stall(cluster, WRITES, MARKED)
    client = cluster.client("w2")
    tokens = [ask(client, change, "a") for change in (plus(10), put(b"5"), plus(1))]
    cluster.advance(1_000_000)
    assert not client.outcomes
    outcomes = [outcome_of(client, each) for each in tokens]
    assert [each.salted[16:] for each in outcomes if isinstance(each, Decided)] == [b"11", b"5", b"6"]
    cluster.clients.append(owner)
    assert outcome_of(owner, token) == Conflict({})
    assert not marks_in(cluster)


def test_rule_7_a_client_whose_time_runs_out_while_it_removes_a_mark_still_gets_the_value(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    def slow_swaps(actor: Actor, swaps: Swaps) -> Program[bool]:
        have_won = yield from swap_all(actor, swaps)
        yield Pause(2 * cluster.configuration.op_time_us)
        return have_won

    stall(cluster, WRITES, MARKED)
    cluster.advance(2_000_000)
    monkeypatch.setattr(resolve, "swap_all", slow_swaps)
    assert value_of(cluster.client("w2"), "a") == b"1"


def test_a_client_can_close_while_its_operations_wait_for_a_mark(cluster: Cluster) -> None:
    stall(cluster, WRITES, MARKED)
    client = cluster.client("w2")
    ask(client, plus(), "a")
    client.core.read(lock_slot("b"), "read")
    client.run()
    client.core.abandon(cluster.now_us)
    assert [type(outcome) for _, outcome in client.core.done] == [Failed, Failed]


def test_listings_and_proofs_show_no_mark(cluster: Cluster) -> None:
    stall(cluster, WRITES, MARKED)
    cluster.advance(2_000_000)
    client = cluster.client("w2")
    listed = run(client, lambda token: client.core.scan(b"locks", b"", m.Position(0), 10, token))
    assert listed == Listed([b"a", b"b", b"c"], [0, 1, 2], None)
    found = run(client, lambda token: client.core.read(lock_slot("a"), token, full=True))
    assert isinstance(found, Found)
    assert found.entry is not None
    assert found.entry.value == b"1"


def test_a_writer_without_rights_to_the_anchor_can_read_and_is_told_why_it_cannot_write() -> None:
    rights = (RightInfo(namespace="locks", writers=("w2",), may=("write",), prefix="b"),)
    spaces = (NamespaceInfo("locks", "exact", writers=("w1",)),)
    cluster = Cluster(configuration=replace(exact_configuration(), namespaces=spaces, rights=rights))
    stall(cluster, {"a": b"1", "b": b"1"}, MARKED)
    cluster.advance(2_000_000)
    client = cluster.client("w2")
    assert value_of(client, "b") is None
    refused = outcome_of(client, ask(client, plus(), "b"))
    assert isinstance(refused, Failed)
    assert "unfinished transaction" in refused.detail
    assert value_of(cluster.client("w1"), "a") is None
    assert isinstance(outcome_of(client, ask(client, plus(), "b")), Decided)


def mark_by(writer: str, began_us: int = 0) -> Mark:
    identity = TransactionIdentity(key_of(writer).public, b"", began_us, b"x", b"")
    return Mark(identity, None, Content(bytes(16) + b"lie", 0), (b"a", b"x"), is_committed=True)


@pytest.mark.parametrize(
    ("change", "value"),
    [
        (Replacement(PUT, b"no mark at all, but long enough", is_mark=True), None),
        (mark_by("w1").change(0), None),
        (mark_by("w3").change(1 << 60), None),
        (mark_by("w3", 1 << 60).change(0), b"lie"),
    ],
    ids=["malformed", "in another's name", "ends before its value", "from the future"],
)
def test_a_liars_mark_neither_stays_nor_changes_other_keys(
    cluster: Cluster, change: Replacement, value: object
) -> None:
    liar, client = cluster.client("w3"), cluster.client("w2")
    outcome_of(liar, ask(liar, Swap(b"", change), "x"))
    assert marks_in(cluster) == 1
    assert (value_of(client, "x"), value_of(client, "a"), marks_in(cluster)) == (value, b"1", 0)


def test_a_client_that_does_not_know_marks_sees_an_expired_envelope() -> None:
    assert envelope.present(mark_by("w1").change(0).value).kind is envelope.Kind.DELETING
