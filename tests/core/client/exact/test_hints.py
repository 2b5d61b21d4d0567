"""§17, "Hints": a distant client asks for votes beside its read, and only that read decides."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client import hints
from quorumcache.core.client.exact.draft import Changer, Early, Replacement
from quorumcache.core.client.outcome import UNAVAILABLE, Committed, Decided, Failed, Missed, Outcome, Unchanged
from quorumcache.core.model import PUT, SALT_BYTES, header_time
from tests.core.transactions import outcome_of, play, run, value_of
from tests.support.cluster import Client, Cluster
from tests.support.exact import add, delete, exact_configuration, lock_slot, plus, put, swap
from tests.support.steps import S

HINTED = [m.Read, m.LockAll, m.CommitAll]
UNHINTED = [m.Read, m.VoteAll, m.LockAll, m.CommitAll]


def begin(client: Client, change: Changer, key: str = "k") -> object:
    client.core.exact(lock_slot(key), Early(change), token := object())
    return token


def do(client: Client, change: Changer, key: str = "k") -> Outcome:
    """Make a change, and wait until the client no longer skips the next read."""
    outcome = outcome_of(client, begin(client, change, key))
    client.cluster.advance(S // 10)
    return outcome


def kinds_sent(client: Client) -> set[type]:
    return {type(request) for _, request in client.take()}


def clients(monkeypatch: pytest.MonkeyPatch) -> tuple[Client, Client]:
    """Return a client that has written 1, and another one. Messages take no time, and still both keep hints."""
    monkeypatch.setattr(hints, "ROUND_US_MIN", 0)
    cluster = Cluster(configuration=exact_configuration())
    mine, other = cluster.client(), cluster.client("w2")
    do(mine, put(b"1"))
    return mine, other


@pytest.mark.parametrize(("has_rival", "rounds", "value"), [(False, HINTED, b"2"), (True, UNHINTED, b"12")])
def test_a_right_hint_saves_a_round_trip_and_a_wrong_one_costs_none(
    monkeypatch: pytest.MonkeyPatch, has_rival: bool, rounds: list[type], value: bytes
) -> None:
    mine, other = clients(monkeypatch)
    if has_rival:
        do(other, plus(10))
    begin(mine, plus())
    assert play(mine, 9) == rounds
    assert mine.core.is_idle
    assert value_of(other, "k") == value


@pytest.mark.parametrize("is_full", [False, True])
def test_a_read_gives_a_hint(monkeypatch: pytest.MonkeyPatch, is_full: bool) -> None:
    _, other = clients(monkeypatch)
    value_of(other, "another")  # It measures the distance.
    run(other, lambda token: other.core.read(lock_slot(), token, full=is_full))
    begin(other, plus())
    assert play(other, 9)[-3:] == HINTED


def test_a_hint_brings_back_no_key_whose_deletion_the_nodes_have_forgotten(monkeypatch: pytest.MonkeyPatch) -> None:
    mine, other = clients(monkeypatch)
    do(other, delete())
    cluster = mine.cluster
    cluster.now_us += 30 * S
    for node in cluster.nodes.values():
        node.tick(cluster.now_us)
        assert lock_slot() not in node.slots.current
    assert do(mine, swap(b"1", b"2")) == Unchanged(b"", b"")
    assert value_of(other, "k") is None


def test_a_change_that_does_nothing_to_the_hint_goes_by_the_read(monkeypatch: pytest.MonkeyPatch) -> None:
    mine, other = clients(monkeypatch)
    do(other, delete())
    assert isinstance(do(mine, add(b"2")), Decided)


def test_a_liar_that_withholds_the_value_wastes_no_votes(monkeypatch: pytest.MonkeyPatch) -> None:
    mine, _ = clients(monkeypatch)
    for liar in range(4):
        mine.cluster.lies = {
            liar: lambda _, reply: (
                m.ReadReply(reply.id, reply.clock_us, reply.digests, [b""] * len(reply.values))
                if type(reply) is m.ReadReply
                else reply
            )
        }
        begin(mine, plus())
        assert play(mine, 9) == HINTED
        mine.cluster.advance(S // 10)


def test_dropped_votes_do_not_block_their_own_client(monkeypatch: pytest.MonkeyPatch) -> None:
    """A first ballot falls as the entry gets older."""
    mine, _ = clients(monkeypatch)
    outdated = list[bool]()
    mine.core.exact(lock_slot(), Early(plus(), lambda: bool(outdated)), object())
    sent = mine.take()
    outdated.append(True)
    mine.cluster.now_us += S // 10
    for node, request in sorted(sent, key=lambda each: type(each[1]) is m.Read):
        mine.deliver(node, request)
    assert play(mine, 9) == UNHINTED[1:]


def test_an_abandoned_change_spares_a_later_entry_that_is_its_hint(monkeypatch: pytest.MonkeyPatch) -> None:
    """Client rule 6. The entry counts as later, because its writer's clock is ahead."""
    mine, other = clients(monkeypatch)
    cluster = mine.cluster
    other.core.note_ahead(lock_slot(), cluster.now_us + 8 * S // 10, cluster.now_us)
    assert header_time(do(other, put(b"later")).header) > cluster.now_us + S // 2
    assert value_of(mine, "k") == b"later"
    token = begin(mine, put(b"cancelled"))
    sent = mine.take()
    assert m.VoteAll in {type(request) for _, request in sent}
    mine.core.tickets.has_left = lambda each: each is token
    cluster.now_us += 11 * S // 10
    for each in sent:
        mine.deliver(*each)
    assert isinstance(outcome_of(mine, token), Unchanged)
    assert value_of(other, "k") == b"later"


def test_the_votes_of_a_failed_read_do_not_keep_a_value_from_expiring(monkeypatch: pytest.MonkeyPatch) -> None:
    mine, other = clients(monkeypatch)
    cluster = mine.cluster
    do(mine, put(b"1", 10 * S))
    token = begin(mine, put(b"1", 100 * S))
    for node, request in mine.take():
        if type(request) is m.VoteAll:
            assert not any(cluster.answer(node, request).codes)
    cluster.down.update(range(4))
    failed = outcome_of(mine, token)
    assert isinstance(failed, Failed)
    assert failed.kind == UNAVAILABLE
    cluster.down.clear()
    cluster.advance(7 * S)
    began_us = cluster.now_us
    missed = run(other, lambda token: other.core.read(lock_slot(), token))
    assert isinstance(missed, Missed)
    assert missed.vouchers >= 3
    assert cluster.now_us - began_us < S // 2
    other.core.read(lock_slot(), object())
    assert play(other, 9) == [m.Read]


@pytest.mark.parametrize(
    ("change", "pause_us", "is_used"),
    [
        (put(b"1", 2 * S), 0, True),
        (put(b"1", 2 * S), S, False),
        (put(b"1", 2 * S), 3 * S, True),
        (delete(), 17 * S, True),
        (delete(), 18 * S, False),
        (put(bytes(hints.SALTED_BYTES_MAX)), 0, False),
    ],
    ids=["live", "expires soon", "expired", "deleted", "soon forgotten", "large"],
)
def test_only_a_small_entry_that_stays_as_it_is_serves_as_a_hint(
    monkeypatch: pytest.MonkeyPatch, change: Changer, pause_us: int, is_used: bool
) -> None:
    mine, _ = clients(monkeypatch)
    do(mine, change)
    mine.cluster.advance(pause_us)
    begin(mine, put(b"2"))
    assert (m.VoteAll in kinds_sent(mine)) == is_used


@pytest.mark.parametrize("reason", ["several slots", "full window", "near nodes", "not early", "avoided"])
def test_some_changes_take_no_hint(monkeypatch: pytest.MonkeyPatch, reason: str) -> None:
    mine, _ = clients(monkeypatch)
    if reason == "several slots":
        do(mine, put(b"1"), "b")
        begin(mine, plus(), "b")
    elif reason == "near nodes":
        monkeypatch.undo()
        do(mine, plus())
    mine.core.is_window_full = lambda: reason == "full window"
    change = plus() if reason == "not early" else Early(plus(), avoids=lambda _: reason == "avoided")
    mine.core.exact(lock_slot(), change, object())
    assert kinds_sent(mine) == {m.Read}


@pytest.mark.parametrize(("salt", "rounds"), [(b"", HINTED), (bytes(SALT_BYTES), UNHINTED)])
def test_a_commit_with_its_callers_salt_takes_no_hint(
    monkeypatch: pytest.MonkeyPatch, salt: bytes, rounds: list[type]
) -> None:
    mine, _ = clients(monkeypatch)
    mine.core.transactions.commit({}, {lock_slot(): Replacement(PUT, b"2", salt=salt)}, token := object())
    assert play(mine, 9) == rounds
    assert isinstance(mine.outcomes[token], Committed)


def test_the_table_keeps_the_latest_entries() -> None:
    table = hints.Hints()
    table.note_round(hints.ROUND_US_MIN)
    for number in [*range(hints.ENTRIES_MAX), 0, hints.ENTRIES_MAX]:
        table.note(b"%d" % number, b"header", b"value")
    assert [number for number in range(hints.ENTRIES_MAX + 1) if table.of(b"%d" % number) is None] == [1]
