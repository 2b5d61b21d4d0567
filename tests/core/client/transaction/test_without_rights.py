"""A client that may not write reads an undecided transaction only if that fits real time (§18, rule 11)."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import (
    Committed,
    Decided,
    Failed,
    Found,
)
from quorumcache.core.client.transaction.marks import version_of
from tests.core import transactions as tx
from tests.support import exact
from tests.support.cluster import Cluster
from tests.support.exact import exact_configuration, lock_slot
from tests.support.steps import S


def test_an_old_value_is_not_read_after_a_write_that_follows_its_transaction() -> None:
    """T reads `rate` and writes `price`, and stalls for 2 s. T is before the new rate, and that is before the read."""
    cluster = Cluster(configuration=exact_configuration())
    owner, other, reader = cluster.client(), cluster.client("w2"), cluster.client(None)
    rate = tx.outcome_of(other, exact.ask(other, exact.put(b"1"), "rate"))
    tx.outcome_of(other, exact.ask(other, exact.put(b"old"), "price"))
    token = tx.begin(owner, {"price": b"by rate 1"}, {lock_slot("rate"): version_of(rate.header)})
    assert tx.play(owner, 5)[-2:] == [m.CommitAll, m.Read]  # It has marked and validated.
    cluster.clients.remove(owner)
    cluster.advance(2 * S)
    assert isinstance(tx.outcome_of(other, exact.ask(other, exact.put(b"2"), "rate")), Decided)
    reader.core.read(lock_slot("price"), "read")
    cluster.advance(S // 2)
    cluster.clients.append(owner)
    assert isinstance(tx.outcome_of(owner, token), Committed)
    read = tx.outcome_of(reader, "read")
    assert not (isinstance(read, Found) and read.salted[16:] == b"old")


@pytest.mark.parametrize(("life_s", "is_readable"), [(0, True), (60, True), (1, False)])
def test_old_values_are_read_until_a_value_expires_that_the_transaction_has_read(
    life_s: int, is_readable: bool
) -> None:
    cluster = Cluster(configuration=exact_configuration())
    owner, other, reader = cluster.client(), cluster.client("w2"), cluster.client(None)
    rate = tx.outcome_of(other, exact.ask(other, exact.put(b"1", life_s * S), "rate"))
    tx.outcome_of(other, exact.ask(other, exact.put(b"old"), "price"))
    tx.begin(owner, {"price": b"new", "rate": b"2"}, {lock_slot("rate"): version_of(rate.header)})
    while tx.marks_in(cluster) < 2:
        tx.play(owner, 1)
    cluster.clients.remove(owner)
    cluster.advance(2 * S)
    read = tx.run(reader, lambda token: reader.core.read(lock_slot("price"), token))
    assert type(read) is (Found if is_readable else Failed)
    assert (tx.value_of(other, "price"), tx.value_of(reader, "price")) == (b"old", b"old")


def abandoned(cluster: Cluster) -> None:
    """Leave the undecided marks of a transaction that has read a key which it does not write."""
    owner, other = cluster.client(), cluster.client("w2")
    rate = tx.outcome_of(other, exact.ask(other, exact.put(b"1"), "rate"))
    tx.outcome_of(other, exact.ask(other, exact.put(b"old"), "price"))
    tx.begin(owner, {"price": b"new", "total": b"new"}, {lock_slot("rate"): version_of(rate.header)})
    while tx.marks_in(cluster) < 2:
        tx.play(owner, 1)
    cluster.clients.remove(owner)
    cluster.advance(2 * S)


def test_the_error_says_who_can_end_the_transaction() -> None:
    abandoned(cluster := Cluster(configuration=exact_configuration()))
    reader = cluster.client(None)
    read = tx.run(reader, lambda token: reader.core.read(lock_slot("price"), token))
    assert "read its keys with a client that may write them" in read.detail


def test_the_marks_of_protocol_8_stay_readable(monkeypatch: pytest.MonkeyPatch) -> None:
    with monkeypatch.context() as patch:
        patch.setattr("quorumcache.core.client.exact.draft.claims_for", lambda *_, **__: [])
        abandoned(cluster := Cluster(configuration=exact_configuration()))
    assert tx.value_of(cluster.client(None), "price") == b"old"
