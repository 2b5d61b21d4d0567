"""The client's side of compare-and-set (§17): alone, with rivals, and after another client died."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.exact.draft import Urgent
from quorumcache.core.client.exact.obstacles import Obstacles
from quorumcache.core.client.exact.result import BEYOND_LINE, FORGOTTEN, verdict_of
from quorumcache.core.client.outcome import UNKNOWN, Decided, Failed, Found, Missed, Unchanged
from quorumcache.core.client.tally import LOST, WON
from quorumcache.core.model import digest_of, header_time, parse_header
from tests.support.cluster import START_US, Cluster, slot
from tests.support.exact import (
    GAP_US,
    LIFE_US,
    LOCKS,
    VOTES,
    Hand,
    Race,
    add,
    ask,
    delete,
    exact_configuration,
    lock_slot,
    plus,
    put,
    refused,
    swap,
)


def cluster_of(f: int = 1) -> Cluster:
    cluster = Cluster(configuration=exact_configuration(f))
    return cluster


@pytest.mark.parametrize("f", [1, 2])
def test_a_change_without_rivals_takes_a_read_and_three_rounds(f: int) -> None:
    cluster = cluster_of(f)
    client = cluster.client()
    token = ask(client, plus())
    kinds = []
    for _ in range(20):
        sent = client.take()
        if not sent:
            break
        kinds.append(type(sent[0][1]))
        for node, request in sent:
            client.deliver(node, request)
    assert kinds == [m.Read, m.VoteAll, m.LockAll, m.CommitAll]
    outcome = client.outcomes[token]
    assert isinstance(outcome, Decided)
    assert outcome.salted[16:] == b"1"
    reader = cluster.client(None)
    read = reader.core.read(lock_slot(), "read")
    reader.run()
    found = reader.outcomes["read"]
    assert read is None
    assert isinstance(found, Found)
    assert found.salted[16:] == b"1"


def test_each_change_sees_the_result_of_the_previous_one() -> None:
    cluster = cluster_of()
    client = cluster.client()
    results = []
    for change in (add(b"a"), add(b"b"), swap(b"a", b"c"), swap(b"a", b"d"), delete(), delete(), add(b"e")):
        token = ask(client, change)
        client.run()
        results.append(client.outcomes[token])
    kinds = [type(result) for result in results]
    assert kinds == [Decided, Unchanged, Decided, Unchanged, Decided, Unchanged, Decided]
    assert isinstance(results[1], Unchanged)
    assert results[1].salted[16:] == b"a"
    assert results[5] == Unchanged(b"", b"")
    tokens = [header_time(result.header) for result in results if isinstance(result, Decided)]
    assert tokens == sorted(set(tokens))


def test_each_of_twelve_increments_in_sequence_returns_its_count() -> None:
    cluster = cluster_of()
    client = cluster.client()
    for count in range(1, 13):
        token = ask(client, plus())
        client.run()
        outcome = client.outcomes[token]
        assert isinstance(outcome, Decided)
        assert outcome.salted[16:] == str(count).encode()


def test_a_write_names_the_expired_entry_as_its_predecessor() -> None:
    cluster = cluster_of()
    client = cluster.client()
    first = ask(client, add(b"holder 1", ttl_us=1_000_000))
    client.run()
    decided = client.outcomes[first]
    assert isinstance(decided, Decided)
    cluster.advance(3_000_000)
    second = ask(client, add(b"holder 2", ttl_us=1_000_000))
    client.run()
    later = client.outcomes[second]
    assert isinstance(later, Decided)
    assert parse_header(later.header).metadata[:32] == digest_of(decided.header)
    assert header_time(later.header) > header_time(decided.header)


@pytest.mark.parametrize("late_us", [0, 1_000_000, 1_900_000, 2_100_000])
def test_an_expired_entry_can_be_replaced_at_any_time(late_us: int) -> None:
    """An expired entry can be replaced at any time, even just before nodes forget it."""
    cluster = cluster_of()
    for ttl_us, value in ((30_000_000, b"1"), (0, b"2")):
        client = cluster.client()
        token = ask(client, add(value, ttl_us=ttl_us))
        client.run()
        assert isinstance(client.outcomes[token], Decided)
        cluster.advance(ttl_us + late_us)
        for node in cluster.nodes.values():
            node.tick(cluster.now_us)


def test_a_write_that_does_not_fit_the_namespaces_type_fails() -> None:
    cluster = cluster_of()
    client = cluster.client()
    client.core.write(lock_slot(), 0, b"v", 0, "set")
    client.run()
    outcome = client.outcomes["set"]
    assert isinstance(outcome, Failed)
    assert outcome.kind == "denied"
    assert "compare-and-set alone" in outcome.detail
    client.core.exact(slot("k"), plus(), "wrong")
    client.run()
    assert isinstance(client.outcomes["wrong"], Failed)


def test_the_next_client_finishes_a_dead_clients_lock() -> None:
    cluster = cluster_of()
    configuration = cluster.configuration
    dead = Hand(configuration, cluster.now_us, value=b"41", name="w2")
    assert cluster.answer(0, dead.lock()).code == 0  # type: ignore[union-attr]
    assert cluster.answer(1, dead.lock()).code == 0  # type: ignore[union-attr]
    client = cluster.client()
    token = ask(client, plus())
    cluster.advance(1_000_000)
    outcome = client.outcomes[token]
    assert isinstance(outcome, Decided)
    assert outcome.salted[16:] == b"42"


def test_a_lock_that_a_liar_hides_is_found_at_the_other_nodes() -> None:
    cluster = cluster_of()
    dead = Hand(cluster.configuration, cluster.now_us, value=b"41", name="w2")
    for node in (0, 1, 2):
        assert cluster.answer(node, dead.lock()).code == 0  # type: ignore[union-attr]
    cluster.lies[0] = lambda request, reply: (
        m.BallotReply(request.id, cluster.now_us, m.BUSY, ballot=b"\xff" * 48) if isinstance(request, m.Vote) else reply
    )
    client = cluster.client()
    token = ask(client, plus())
    cluster.advance(2_000_000)
    outcome = client.outcomes[token]
    assert isinstance(outcome, Decided)
    assert outcome.salted[16:] == b"42"


def test_a_node_that_lacks_the_replaced_entry_receives_it() -> None:
    cluster = cluster_of()
    client = cluster.client()
    cluster.down.add(3)
    token = ask(client, plus())
    cluster.advance(1_000_000)
    assert isinstance(client.outcomes[token], Decided)
    cluster.down = {0}
    token = ask(client, plus())
    cluster.advance(1_000_000)
    outcome = client.outcomes[token]
    assert isinstance(outcome, Decided)
    assert outcome.salted[16:] == b"2"


def test_without_a_quorum_a_change_is_unavailable_or_unknown() -> None:
    cluster = cluster_of()
    client = cluster.client()
    cluster.down = {0, 1}
    token = ask(client, plus())
    cluster.advance(LIFE_US + 1)
    outcome = client.outcomes[token]
    assert isinstance(outcome, Failed)
    assert outcome.kind == "unavailable"
    cluster.down.clear()
    token = ask(client, plus())
    for node, request in client.take():
        client.deliver(node, request)
    cluster.down = {0, 1}
    cluster.advance(LIFE_US + 1)
    outcome = client.outcomes[token]
    assert isinstance(outcome, Failed)
    assert outcome.kind == "unknown"


@pytest.mark.parametrize(
    ("kinds", "denying", "told"), [(VOTES, 4, "denied"), (VOTES, 2, "unknown"), (LOCKS, 2, "unknown")]
)
def test_a_change_that_only_some_nodes_deny_ends_unknown(kinds: tuple[type, ...], denying: int, told: str) -> None:
    """§17, client rule 4: If only some nodes deny a change, its outcome is unknown.

    Quotas are each node's own. The other nodes may hold a lock that the next client finishes.
    """
    cluster = cluster_of()
    for node in range(4 - denying, 4):
        cluster.lies[node] = lambda request, reply: (
            refused(request, cluster.now_us, m.DENIED, "no room") if isinstance(request, kinds) else reply
        )
    client = cluster.client()
    token = ask(client, put(b"mine"))
    cluster.advance(LIFE_US + 1)
    outcome = client.outcomes[token]
    assert isinstance(outcome, Failed)
    assert outcome.kind == told
    cluster.lies.clear()
    token = ask(client, add(b"another's"))
    cluster.advance(LIFE_US + 1)
    after = client.outcomes[token]
    assert isinstance(after, Unchanged if kinds is LOCKS else Decided)
    assert after.salted[16:] == (b"mine" if kinds is LOCKS else b"another's")


@pytest.mark.parametrize("exists", [True, False])
def test_a_replayed_lock_does_not_hold_up_a_write(exists: bool) -> None:
    """§17, client rule 2: The lock replaces another entry, or is below the floors. So nobody can finish it."""
    cluster = cluster_of()
    old, client = Hand(cluster.configuration, cluster.now_us), cluster.client()
    locked = m.Locked(old.header, old.salted, old.signature, old.stamp, old.signed(old.stamp, (0, 1, 2)))
    cluster.advance(LIFE_US)
    for node in cluster.nodes.values():
        node.slots.floors.raise_plain(node.slots.shard(lock_slot()), header_time(old.header))
    if exists:
        ask(client, put(b"first"))
        client.run()
    free_us = cluster.now_us + 1000

    def replay(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.Vote):
            return m.BallotReply(request.id, cluster.now_us, m.LOCKED, locked=locked)
        return refused(request, cluster.now_us, m.LOCKED) if isinstance(request, VOTES) else reply

    def busy_at_first(request: m.Request, reply: m.Reply) -> m.Reply:
        is_busy = isinstance(request, VOTES) and cluster.now_us < free_us
        return refused(request, cluster.now_us, m.BUSY) if is_busy else reply

    cluster.lies.update({0: replay, 1: busy_at_first})
    token = ask(client, put(b"mine"))
    cluster.advance(LIFE_US + 1)
    assert isinstance(client.outcomes[token], Decided)


def test_a_change_fails_at_once_if_all_nodes_are_full() -> None:
    """If all nodes are full, the operation ends at once.

    Nothing is evicted from exact namespaces, so waiting is useless.
    """
    cluster = cluster_of()
    for node in range(4):
        cluster.lies[node] = lambda request, reply: (
            refused(request, cluster.now_us, m.FULL, "the node is full") if isinstance(request, VOTES) else reply
        )
    client = cluster.client()
    token = ask(client, put(b"v"))
    cluster.advance(100_000)
    outcome = client.outcomes[token]
    assert isinstance(outcome, Failed)
    assert outcome.kind == "unknown"
    assert "the node is full" in outcome.detail


@pytest.mark.parametrize("seed", range(12))
def test_concurrent_increments_each_get_a_unique_result(seed: int) -> None:
    """§17, I2: If many clients increment at once, each result is unique, and the last one is the count.

    Messages arrive in any order, some twice and some never.
    """
    cluster = cluster_of()
    clients = [cluster.client(name) for name in ("w1", "w2", "w3", "w1")]
    tokens = [(client, ask(client, plus())) for client in clients for _ in range(3)]
    Race(cluster, seed, loss=0.05 * (seed % 3)).run()
    outcomes = [client.outcomes[token] for client, token in tokens]
    counts = sorted(int(o.salted[16:]) for o in outcomes if isinstance(o, Decided))
    unknown = sum(isinstance(o, Failed) and o.kind == "unknown" for o in outcomes)
    assert len(set(counts)) == len(counts)
    reader = cluster.client(None)
    cluster.advance(LIFE_US)
    reader.core.read(lock_slot(), "end")
    cluster.advance(LIFE_US)
    end = reader.outcomes["end"]
    assert isinstance(end, Found)
    assert max(counts) <= int(end.salted[16:]) <= len(counts) + unknown
    if not seed % 3:
        assert counts == list(range(1, 13))


@pytest.mark.parametrize("seed", range(6))
def test_one_of_many_concurrent_adds_wins(seed: int) -> None:
    cluster = cluster_of()
    clients = [cluster.client(name) for name in ("w1", "w2", "w3")]
    tokens = [(client, ask(client, add(str(i).encode()))) for i, client in enumerate(clients * 3)]
    Race(cluster, seed).run()
    outcomes = [client.outcomes[token] for client, token in tokens]
    won = [o for o in outcomes if isinstance(o, Decided)]
    assert len(won) == 1
    assert all(isinstance(o, Unchanged) and o.salted == won[0].salted for o in outcomes if o is not won[0])


def test_a_plain_read_of_nothing_is_a_miss() -> None:
    cluster = cluster_of()
    reader = cluster.client(None)
    reader.core.read(lock_slot(), "read")
    reader.run()
    assert reader.outcomes["read"] == Missed(3)


def test_a_header_below_the_floor_is_given_up_for_a_later_one() -> None:
    """Vote rule 2: If q nodes have a floor above a header and do not know it, the client makes a later header.

    Nobody can ever decide the first one.
    """
    cluster = cluster_of()
    client = cluster.client()
    token = ask(client, put(b"v"))
    for node, request in client.take():
        client.deliver(node, request)
    for node in cluster.nodes.values():
        node.slots.floors.raise_plain(node.slots.shard(lock_slot()), cluster.now_us + 500_000)
    cluster.advance(3_000_000)
    assert isinstance(client.outcomes[token], Decided)


def chain(at: list[int], after: bytes = b"") -> list[bytes]:
    """Return headers at these times, in microseconds after the start. Each replaces its predecessor."""
    headers = []
    for at_us in at:
        after = Hand(exact_configuration(), START_US + at_us, after=after).header
        headers.append(after)
    return headers


def test_a_settled_entry_shows_which_header_won() -> None:
    """Client rule 3: A settled entry shows which header came right after the replaced one. So it shows who won."""
    gap_us = 14_000_000
    first, second, third, *_, last = line = chain(list(range(34)))
    assert verdict_of(second, first, second, 0, gap_us) == WON
    assert verdict_of(second, first, line[32], 0, gap_us) == WON
    rival = Hand(exact_configuration(), START_US + 1, after=first, value=b"rival").header
    for settled in (second, third, line[32]):
        assert verdict_of(rival, first, settled, 0, gap_us) == LOST
    assert verdict_of(rival, first, last, 0, gap_us) == LOST  # The line would name `rival` if it had won.
    (beyond,) = chain([34], last)
    assert verdict_of(rival, first, beyond, 0, gap_us) == BEYOND_LINE
    assert verdict_of(second, first, beyond, 0, gap_us) == BEYOND_LINE
    fresh = Hand(exact_configuration(), START_US + 5, value=b"rival").header
    assert verdict_of(fresh, b"", third, 0, gap_us) == LOST


@pytest.mark.parametrize(("apart_us", "verdict"), [(0, LOST), (GAP_US, LOST), (GAP_US + 1, FORGOTTEN)])
def test_a_new_line_proves_a_loss_only_within_the_gap(apart_us: int, verdict: str) -> None:
    """§17, I2: A line that starts again without the client's header proves a loss only within `gap`.

    If the line starts more than `gap` after that header, the header may have won and then been forgotten.
    """
    first, mine = chain([0, 1])
    anew, after = chain([1 + apart_us, 2 + apart_us])
    assert verdict_of(mine, first, anew, 0, GAP_US) == verdict
    assert verdict_of(mine, first, after, 0, GAP_US) == verdict
    assert verdict_of(chain([1])[0], b"", after, 0, GAP_US) == (WON if not apart_us else verdict)
    if apart_us:
        earlier = chain([1])[0]
        # `anew` may have won after the nodes forgot `earlier`, but only if it is more than `gap` later than the ballot
        # that decided `earlier`. The last call passes a later ballot, so `anew` is within `gap` and has lost.
        assert verdict_of(anew, b"", earlier, 0, GAP_US) == verdict
        assert verdict_of(anew, b"", earlier, START_US + 2, GAP_US) == LOST


@pytest.mark.parametrize("kind", [m.Vote, m.Lock, m.Commit])
def test_a_sealed_node_gets_the_same_request_again(kind: type[m.Request]) -> None:
    """Node 3 is down, so the quorum needs node 2. That node is between two epochs when the request first arrives."""
    cluster = cluster_of()
    cluster.down.add(3)
    asked: list[int] = []

    def sealed_once(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.VoteAll):
            return refused(request, cluster.now_us, m.BUSY)  # Makes the operation leave its batch.
        if isinstance(request, kind):
            asked.append(request.id)
            if len(asked) == 1:
                return m.Reject(request.id, cluster.now_us, m.SEALED, "the previous epoch has ended")
        return reply

    cluster.lies[2] = sealed_once
    client = cluster.client()
    token = ask(client, plus())
    cluster.advance(LIFE_US + 1)
    assert isinstance(client.outcomes[token], Decided)
    assert asked == [asked[0]] * 2


def test_a_node_that_denies_and_rejects_counts_once() -> None:
    """Node 0 rejects and denies, and node 1 denies. That makes two refusing nodes, not three.

    One of the two may be a liar that signs later, so the outcome is unknown.
    """
    cluster = cluster_of()
    client = cluster.client()

    def denies(request: m.Request, reply: m.Reply) -> m.Reply:
        return refused(request, cluster.now_us, m.DENIED) if isinstance(request, VOTES) else reply

    def rejects_too(request: m.Request, reply: m.Reply) -> m.Reply:
        if isinstance(request, m.Vote):
            client.core.receive(0, m.Reject(request.id, cluster.now_us, m.BAD_FORM, "no"), cluster.now_us)
        return denies(request, reply)

    cluster.lies.update({0: rejects_too, 1: denies})
    token = ask(client, plus())
    cluster.advance(LIFE_US + 1)
    outcome = client.outcomes[token]
    assert isinstance(outcome, Failed)
    assert outcome.kind == "unknown"


def test_an_uncertain_miss_does_not_end_a_deletion() -> None:
    """A deletion waits for a slow node instead of concluding that the key does not exist.

    Of the other three nodes, one never got the key, and one lost it in a restart.
    """
    cluster = cluster_of()
    client = cluster.client()
    cluster.down = {0}
    ask(client, put(b"v"))
    cluster.advance(1_000_000)
    cluster.start(3)
    cluster.down = {1}
    token = ask(client, delete())
    cluster.advance(2_000_000)
    assert token not in client.outcomes
    cluster.down = set()
    cluster.advance(2_900_000)
    assert isinstance(client.outcomes[token], Decided)


def test_a_write_to_full_nodes_waits_if_the_driver_makes_room() -> None:
    cluster = cluster_of()
    client = cluster.client()
    for node in range(4):
        cluster.lies[node] = lambda request, reply: (
            refused(request, cluster.now_us, m.FULL) if isinstance(request, VOTES) else reply
        )

    def make_room(full: bytes, _size: int, node_count: int) -> bool:
        cluster.lies.clear()
        return (full, node_count) == (lock_slot(), 3)

    client.core.on_full = make_room
    token = ask(client, put(b"v"))
    cluster.advance(1_000_000)
    assert isinstance(client.outcomes[token], Decided)


@pytest.mark.parametrize(("expires_at_us", "vouchers"), [(0, 2), (START_US - 1, 3)], ids=["live", "expired"])
def test_a_read_counts_evicted_as_a_confirmation_only_for_an_entry_that_is_gone(
    expires_at_us: int, vouchers: int
) -> None:
    """§17, commit: Nodes 0 and 1 have the entry, the floor of node 2 refuses it, and node 3 never gets it."""
    cluster = cluster_of()
    hand = Hand(cluster.configuration, START_US - 10, expires_at_us=expires_at_us)
    for node in (0, 1):
        cluster.answer(node, hand.commit())
    slots = cluster.nodes[2].slots
    slots.floors.raise_exact(slots.shard(lock_slot()), START_US - 5)
    client = cluster.client()
    client.core.read(lock_slot(), "read", full=True)
    while sent := client.take():
        for node, request in sent:
            if node != 3 or not isinstance(request, m.Commit):
                client.deliver(node, request)
    cluster.down.add(3)
    cluster.advance(LIFE_US)
    outcome = client.outcomes["read"]
    assert isinstance(outcome, Missed)
    assert outcome.vouchers == vouchers


def test_a_write_that_only_2f_nodes_store_is_not_confirmed_by_evicted() -> None:
    """§17, commit: Nodes 0, 1 and 3 decide a header. Node 3 then fails, and the floor of node 2 refuses it."""
    cluster = cluster_of()
    slots = cluster.nodes[2].slots
    slots.floors.raise_exact(slots.shard(lock_slot()), START_US + LIFE_US)
    client = cluster.client()
    # A rival in the slot makes the header go alone, so that node 2 gets a `Commit` that it can answer with EVICTED.
    client.core._exact._apart_us[lock_slot()] = START_US + LIFE_US
    token = ask(client, Urgent(put(b"v")))
    answers = set()
    while sent := client.take():
        for node, request in sent:
            if isinstance(request, m.Commit):
                cluster.down.add(3)
            if isinstance(reply := client.deliver(node, request), m.CommitReply):
                answers.add((node, reply.codes[0]))
    assert answers == {(0, m.OK), (1, m.OK), (2, m.EVICTED)}
    cluster.advance(2 * LIFE_US)
    outcome = client.outcomes[token]
    assert isinstance(outcome, Failed)
    assert outcome.kind == UNKNOWN


def test_a_floor_that_only_a_liar_claims_does_not_move_the_clients_stamps() -> None:
    """Without the third correct node, the read is a miss, and only the liar has said that the slot is empty."""
    cluster = cluster_of()
    client = cluster.client()
    ask(client, put(b"first"))
    client.run()
    cluster.advance(LIFE_US)

    def far_floor(request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(request, m.ReadFull):
            return m.ReadFullReply(request.id, cluster.now_us, [m.FullAnswer(None, 1 << 61)])
        return m.ReadReply(request.id, cluster.now_us, bytes(32), []) if isinstance(request, m.Read) else None

    cluster.lies[3], cluster.down = far_floor, {2}
    late = cluster.client("w2")
    ask(late, put(b"blocked"))
    cluster.advance(2 * LIFE_US)
    cluster.down = set()
    token = ask(late, put(b"second"))
    cluster.advance(2 * LIFE_US)
    assert isinstance(late.outcomes[token], Decided)


def test_passing_over_a_replayed_lock_keeps_the_higher_lock_of_another_node() -> None:
    cluster = cluster_of()
    obstacles = Obstacles(cluster.client().core, lock_slot())
    old, live = Hand(cluster.configuration, cluster.now_us), Hand(cluster.configuration, cluster.now_us + 10)
    for node, hand in enumerate((old, live)):
        locked = m.Locked(hand.header, hand.salted, hand.signature, hand.stamp, hand.signed(hand.stamp, (0, 1, 2)))
        obstacles.take(node, m.BallotReply(1, cluster.now_us, m.LOCKED, locked=locked), old.header, cluster.now_us)
    obstacles.pass_over_lock(old.header)
    assert obstacles.locked is locked
    assert obstacles.misleading == {0}
