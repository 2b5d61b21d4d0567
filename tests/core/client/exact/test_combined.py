"""Changes of one key that go in one proposal, and clients that wait for each other (§17, "Turns")."""

from hypothesis import given
from hypothesis import strategies as st

from quorumcache.core import messages as m
from quorumcache.core.client.exact.combined import DIGITS_MAX, ROW_MAX, Addition, Joining, Row
from quorumcache.core.client.exact.draft import Changer, Replacement, Urgent
from quorumcache.core.client.exact.pacing import PAUSE_US_MAX
from quorumcache.core.client.exact.queue import WAITING_MAX
from quorumcache.core.client.outcome import NO_PERMISSION, UNKNOWN, Decided, Failed, Outcome, Unchanged
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.model import DELETE, PUT, header_expires_at, header_time, stamp_time
from tests.support.cluster import START_US, Client, Cluster, configuration_of
from tests.support.exact import LIFE_US, VOTES, Hand, add, ask, delete, exact_configuration, lock_slot, plus, put

SALT = bytes(16)
BIG = 10**DIGITS_MAX - 1
SUMMANDS = st.integers(-1000, 1000) | st.sampled_from([BIG, -BIG])


def told(outcome: Outcome | None) -> int | None:
    return int(outcome.salted[16:]) if isinstance(outcome, Decided) and outcome.salted[16:] else None


def counting(by: int, expires_at_us: int = 0) -> Joining:
    return Joining(Addition(by, expires_at_us))


def kinds(client: Client) -> list[type]:
    """Deliver the client's messages until it is quiet. Return the kinds of requests that node 0 received."""
    sent = []
    while requests := client.take():
        for node, request in requests:
            if node == 0:
                sent.append(type(request))
            client.deliver(node, request)
    return sent


@given(
    st.one_of(SUMMANDS.map(lambda number: b"%d" % number), st.sampled_from([b"", b"-", b"x", b"1.5"])),
    st.lists(SUMMANDS, min_size=1, max_size=20),
)
def test_combined_additions_give_the_same_results_as_single_ones(text: bytes, summands: list[int]) -> None:
    """Additions that go together have the same results as one after another."""
    header = Hand(exact_configuration(), START_US).header
    value, alone = text, []
    for by in summands:
        change = Addition(by)(header, SALT + value, START_US)
        alone.append(None if change is None else int(change.value))
        value = value if change is None else change.value
    together = Row([Addition(by) for by in summands])
    change = together(header, SALT + text, START_US)
    assert (text if change is None else change.value) == value
    outcome: Outcome = Unchanged(header, SALT + text) if change is None else Decided(header, SALT + change.value)
    assert [told(each) for each in together.outcomes(outcome)] == alone


def test_queued_changes_share_a_proposal_and_get_their_own_results() -> None:
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    tokens = [ask(client, counting(by)) for by in (1, 10, 100)]
    assert kinds(client) == [m.Read, m.VoteAll, m.LockAll, m.CommitAll]
    assert [told(client.outcomes[token]) for token in tokens] == [1, 11, 111]
    first = ask(client, counting(1))
    client.take()  # This message is lost. The next changes queue up behind it.
    later = [ask(client, counting(1)) for _ in range(50)]
    cluster.advance(1_000_000)
    assert [told(client.outcomes[token]) for token in (first, *later)] == list(range(112, 163))


def test_puts_and_deletes_keep_their_order_among_combined_additions() -> None:
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    changes = (counting(1), counting(1), put(b"40"), counting(1), counting(1), delete(), counting(7))
    tokens = [ask(client, change) for change in changes]
    client.run()
    assert [told(client.outcomes[token]) for token in tokens] == [1, 2, 40, 41, 42, None, 7]


def test_a_new_number_gets_the_expiry_of_the_first_addition() -> None:
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    tokens = [ask(client, counting(1, START_US + ttl_us)) for ttl_us in (90_000_000, 5)]
    client.run()
    for token in tokens:
        outcome = client.outcomes[token]
        assert isinstance(outcome, Decided)
        assert header_expires_at(outcome.header) == START_US + 90_000_000


def test_additions_fail_together_and_leave_text_unchanged() -> None:
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    ask(client, put(b"text"))
    tokens = [ask(client, counting(1)) for _ in range(3)]
    client.run()
    for token in tokens:
        outcome = client.outcomes[token]
        assert isinstance(outcome, Unchanged)
        assert outcome.salted[16:] == b"text"
    tokens = [ask(client, counting(1), "other") for _ in range(3)]
    for node, request in client.take():
        client.deliver(node, request)
    client.take()
    cluster.down = {0, 1}
    cluster.advance(LIFE_US + 1)
    outcomes = [client.outcomes[token] for token in tokens]
    assert all(isinstance(outcome, Failed) and outcome.kind == UNKNOWN for outcome in outcomes)


def test_a_denied_change_fails_only_its_own_caller() -> None:
    """If one of several changes is denied, only its caller fails. The others are done in order.

    Behind a gateway, the changes may come from different users.
    """
    spaces = (NamespaceInfo("test"), NamespaceInfo("locks", "exact", value_bytes_max=3))
    cluster = Cluster(configuration=configuration_of(1, namespaces=spaces, shards=1))
    client = cluster.client()
    tokens = [ask(client, counting(by)) for by in (1, 10, 100, 1000)]
    cluster.advance(1_000_000)
    assert [told(client.outcomes[token]) for token in tokens] == [1, 11, 111, None]
    outcome = client.outcomes[tokens[-1]]
    assert isinstance(outcome, Failed)
    assert outcome.kind == NO_PERMISSION
    tokens = [ask(client, counting(by)) for by in (1, 1000, 10)]
    cluster.advance(1_000_000)
    assert [told(client.outcomes[token]) for token in tokens] == [112, None, 122]


def test_the_queue_of_a_key_is_bounded() -> None:
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    tokens = [ask(client, counting(1)) for _ in range(WAITING_MAX + 3)]
    client.run()
    ended = [told(client.outcomes[token]) for token in tokens]
    assert ended == [*range(1, WAITING_MAX + 1), None, None, None]


def busy_with(cluster: Cluster, rival: Hand) -> None:
    """Let all nodes vote for a rival in a ballot that is half a second ahead of the clocks.

    Another client has to wait or to use a higher ballot.
    """
    for node in range(4):
        reply = cluster.answer(node, rival.vote(rival.ballot(cluster.now_us + 500_000, "w2")))
        assert isinstance(reply, m.BallotReply)
        assert reply.code == 0


def votes_of(client: Client) -> int:
    """Deliver the client's messages. Return how many votes node 0 was asked for."""
    return sum(kind in VOTES for kind in kinds(client))


def test_a_client_that_finds_a_rival_reads_before_raising_its_ballot() -> None:
    """A client that finds a rival waits and reads before it raises its ballot.

    Here the rival's entry has arrived by then.
    """
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    rival = Hand(cluster.configuration, cluster.now_us, value=b"5", name="w2")
    busy_with(cluster, rival)
    token = ask(client, Urgent(Addition(1)))  # Another change would wait for a turn.
    assert votes_of(client) == 2  # First in a `VoteAll`, then in a `Vote`, in the same ballot.
    ballot = rival.ballot(cluster.now_us + 500_000, "w2")
    for node in range(4):
        reply = cluster.answer(node, rival.commit(ballot))
        assert isinstance(reply, m.CommitReply)
    cluster.now_us += 2 * PAUSE_US_MAX + 1
    client.core.wake(cluster.now_us)
    assert kinds(client)[0] is m.ReadFull
    cluster.advance(1_000_000)
    assert told(client.outcomes[token]) == 6


def test_a_dead_rival_costs_at_most_one_pause_and_one_read() -> None:
    """Liveness: A client that died holds up others for one pause and one read at most."""
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    busy_with(cluster, Hand(cluster.configuration, cluster.now_us, value=b"5", name="w2"))
    token = ask(client, Urgent(Addition(1)))
    # Each round trip takes a second here, so a pause of two round trips would be too long.
    for kind, took_us in ((m.Read, 0), (m.VoteAll, 1_000_000), (m.Vote, 1_000_000)):
        sent = client.take()
        assert {type(request) for _, request in sent} == {kind}
        cluster.now_us += took_us
        for node, request in sent:
            client.deliver(node, request)
    assert client.core.round_us == 1_000_000
    cluster.now_us += 2 * PAUSE_US_MAX + 2 * PAUSE_US_MAX
    client.core.wake(cluster.now_us)
    client.run()
    assert told(client.outcomes[token]) == 1


def test_a_first_ballot_is_low_and_lower_the_later_it_is_made() -> None:
    """Client rule 1: A first ballot is just above the replaced entry's ballot. The later it is made, the lower it is.

    So of two rivals, the later one has the lower ballot. Nodes refuse it, and the earlier rival keeps its votes.
    """
    cluster = Cluster(configuration=exact_configuration())
    early_us = cluster.configuration.op_time_us // 8
    first, sooner, later = (cluster.client(name) for name in ("w1", "w2", "w3"))
    ask(first, counting(1))
    first.run()
    decided_us = stamp_time(cluster.nodes[0].slots.current[lock_slot()].batch.certificate.ballot)
    ballots_us, tokens = [], []
    for client in (sooner, later):
        cluster.now_us += early_us // 4
        tokens.append(ask(client, counting(1)))
        for node, request in client.take():
            client.deliver(node, request)
        votes = client.take()
        ballots_us.append({header_time(vote.headers[0]) for _, vote in votes if isinstance(vote, m.VoteAll)}.pop())
        for node, vote in votes:
            client.deliver(node, vote)
    assert decided_us < ballots_us[1] < ballots_us[0] < cluster.now_us - early_us // 4
    assert kinds(sooner) == [m.LockAll, m.CommitAll]
    assert told(sooner.outcomes[tokens[0]]) == 2
    assert kinds(later)[0] is m.AskTurn  # It has lost, and continues from the result of the other client.
    assert told(later.outcomes[tokens[1]]) == 3


def test_a_first_ballot_has_the_present_time_if_the_replaced_entry_is_old() -> None:
    """Client rule 1: If the replaced entry is old, the first ballot has the present time, because ballots expire."""
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    ask(client, counting(1))
    client.run()
    cluster.now_us += cluster.configuration.op_time_us // 8 + 1
    token = ask(client, counting(1))
    client.run()
    outcome = client.outcomes[token]
    assert isinstance(outcome, Decided)
    assert header_time(outcome.header) >= cluster.now_us


def _line(what: int) -> Changer:
    """Return one of five changes: append, write, add, delete, or change nothing."""
    kinds: list[Changer] = [
        lambda header, salted, now_us: Replacement(
            PUT, salted[16:] + b"%d" % what, header_expires_at(header) if header else 0
        ),
        lambda header, salted, now_us: Replacement(PUT, b"%d" % what, now_us + what % 7),
        lambda header, salted, now_us: None if header else Replacement(PUT, b"new"),
        lambda header, salted, now_us: Replacement(DELETE) if header else None,
        lambda header, salted, now_us: None,
    ]
    return kinds[what % 5]


@given(st.lists(st.integers(0, 200), min_size=1, max_size=12), st.booleans())
def test_a_row_of_changes_gives_the_same_results_as_single_changes(whats: list[int], there: bool) -> None:
    """Any changes that go together have the same results as one after another, even if values expire or are deleted."""
    hand = Hand(exact_configuration(), START_US)
    start = (hand.header, SALT + b"v") if there else (b"", b"")
    value, expires_at_us = (b"v", 0) if there else (None, 0)
    alone: list[bytes | None] = []
    for what in whats:
        shown = (b"", b"") if value is None else (expiring(hand, expires_at_us), SALT + value)
        change = _line(what)(*shown, START_US)
        alone.append(None if change is None else change.value)
        if change is not None:
            value, expires_at_us = change.value, change.expires_at_us
            if change.kind == DELETE or 0 < expires_at_us <= START_US:
                value = None
    row = Row([_line(what) for what in whats])
    last = row(*start, START_US)
    told_of = row.outcomes(Unchanged(*start) if last is None else Decided(hand.header, SALT + last.value))
    assert [each.salted[16:] if isinstance(each, Decided) else None for each in told_of] == alone
    made = [one for one in alone if one is not None]
    assert (None if last is None else last.value) == (made[-1] if made else None)


def expiring(hand: Hand, expires_at_us: int) -> bytes:
    return Hand(hand.configuration, START_US, expires_at_us=expires_at_us).header


def test_a_row_has_a_bound() -> None:
    """At most ROW_MAX changes go together, because all are computed again each time that another client was first."""
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    tokens = [ask(client, counting(1)) for _ in range(2 * ROW_MAX + 1)]
    assert kinds(client).count(m.VoteAll) == 3
    assert [told(client.outcomes[token]) for token in tokens] == list(range(1, 2 * ROW_MAX + 2))


def test_the_next_change_of_the_same_client_needs_no_read() -> None:
    """The next change of the same client needs no read. Nodes refuse it if the entry is no longer current."""
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    tokens = [ask(client, plus()) for _ in range(3)]
    assert kinds(client) == [m.Read, *(3 * [m.VoteAll, m.LockAll, m.CommitAll])]
    assert [client.outcomes[token].salted[16:] for token in tokens] == [b"1", b"2", b"3"]  # type: ignore[union-attr]


def test_a_change_is_computed_again_after_another_clients_write() -> None:
    """If another client wrote in between, nodes refuse the change, and the client computes it again."""
    cluster = Cluster(configuration=exact_configuration())
    client, other = cluster.client(), cluster.client("w2")
    first, second = ask(client, plus()), ask(client, plus())
    commits: list[tuple[int, m.Request]] = []
    while not commits:
        sent = client.take()
        commits = [each for each in sent if isinstance(each[1], m.CommitAll)]
        for node, request in [] if commits else sent:
            client.deliver(node, request)
    replies = [(node, cluster.answer(node, request)) for node, request in commits]
    token = ask(other, plus(10))  # The nodes have stored the first change, but its client does not know.
    cluster.clients.remove(client)
    cluster.advance(1)
    assert other.outcomes[token].salted[16:] == b"11"  # type: ignore[union-attr]
    cluster.clients.append(client)
    for node, reply in replies:
        assert reply is not None
        client.core.receive(node, reply, cluster.now_us)
    cluster.advance(1_000_000)
    assert client.outcomes[first].salted[16:] == b"1"  # type: ignore[union-attr]
    assert client.outcomes[second].salted[16:] == b"12"  # type: ignore[union-attr]


def test_a_change_with_nothing_to_do_reads_the_current_entry() -> None:
    """A change that would do nothing must read first, because the entry that its client knows may be outdated."""
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    first, second = ask(client, put(b"v")), ask(client, add(b"w"))
    assert kinds(client) == [m.Read, m.VoteAll, m.LockAll, m.CommitAll, m.Read]
    assert isinstance(client.outcomes[first], Decided)
    assert isinstance(client.outcomes[second], Unchanged)
