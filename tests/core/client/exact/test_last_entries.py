"""§17, "Without a read": a change may follow the entry that its client has just decided.

The client *guesses* that this entry is still current. The guess is wrong if another client has written since.
"""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.exact.draft import Changer, Replacement
from quorumcache.core.client.exact.last_entries import ALL_BYTES_MAX, ENTRIES_MAX, SALTED_BYTES_MAX, LastEntries
from quorumcache.core.client.outcome import Decided, Outcome, Unchanged
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.model import PUT
from sim.protocol.mutants import applied
from sim.protocol.search.exact_explorer import ExactExplorer
from sim.protocol.search.explorer import Bounds
from tests.support.cluster import Client, Cluster, configuration_of
from tests.support.exact import add, ask, delete, exact_configuration, plus, put, swap

ROUNDS = [m.VoteAll, m.LockAll, m.CommitAll]


def run(client: Client, change: Changer) -> tuple[Outcome, list[type]]:
    """Return the outcome of `change`, and the kind of each round."""
    token, kinds = ask(client, change), []
    while sent := client.take():
        kinds.append(type(sent[0][1]))
        for node, request in sent:
            client.deliver(node, request)
    return client.outcomes[token], kinds


def value_after(client: Client, change: Changer) -> bytes:
    outcome, _ = run(client, change)
    assert isinstance(outcome, Decided)
    return outcome.salted[16:]


@pytest.mark.parametrize(("pause_us", "rounds"), [(70_000, ROUNDS), (90_000, [m.Read, *ROUNDS])])
def test_only_a_change_that_follows_soon_skips_the_read(pause_us: int, rounds: list[type]) -> None:
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    run(client, plus())
    cluster.advance(pause_us)
    assert run(client, plus())[1] == rounds
    assert value_after(client, plus()) == b"3"


@pytest.mark.parametrize("writes", [1, 40])
def test_a_change_after_a_wrong_guess_is_applied_once_however_many_writes_came_between(writes: int) -> None:
    cluster = Cluster(configuration=exact_configuration())
    client, other = cluster.client(), cluster.client("w2")
    run(client, plus())
    for _ in range(writes):
        cluster.advance(1000)
        run(other, plus())
    cluster.advance(1000)
    assert value_after(client, plus()) == b"%d" % (writes + 2)


def test_a_client_that_met_a_rival_skips_no_read_until_op_time_has_passed() -> None:
    cluster = Cluster(configuration=exact_configuration())
    client = cluster.client()
    for each in (client, cluster.client("w2"), client):
        run(each, plus())
    for pause_us, first in ((2_000_000, m.Read), (4_000_000, m.VoteAll)):
        cluster.advance(pause_us)
        run(client, plus())
        assert run(client, plus())[1][0] is first


def test_no_result_depends_on_a_wrong_guess() -> None:
    cluster = Cluster(configuration=exact_configuration())
    client, other = cluster.client(), cluster.client("w2")
    run(client, put(b"mine"))
    run(other, delete())
    assert value_after(client, add(b"again")) == b"again"
    run(other, put(b"theirs"))
    outcome, _ = run(client, swap(b"again", b"lost"))
    assert isinstance(outcome, Unchanged)
    assert outcome.salted[16:] == b"theirs"


def test_a_change_that_is_denied_only_because_of_a_wrong_guess_still_succeeds() -> None:
    spaces = (NamespaceInfo("test"), NamespaceInfo("locks", "exact", value_bytes_max=3))
    cluster = Cluster(configuration=configuration_of(1, namespaces=spaces, shards=1))
    client = cluster.client()
    run(client, put(b"abc"))
    run(cluster.client("w2"), put(b"a"))
    assert value_after(client, lambda _header, salted, _now_us: Replacement(PUT, salted[16:] + b"!")) == b"a!"


def test_the_memory_for_guesses_has_a_bound() -> None:
    last = LastEntries(5_000_000)
    for number in range(ENTRIES_MAX + 1):
        last.put(b"%d" % number, (b"header", b"salted"), 1)
    last.put(b"large", (b"header", bytes(SALTED_BYTES_MAX + 1)), 1)
    assert [last.take(slot, 1) for slot in (b"0", b"large", b"1", b"1")] == [None, None, (b"header", b"salted"), None]


def test_large_guesses_push_out_the_oldest_ones() -> None:
    last, entry, count = LastEntries(5_000_000), (b"header", bytes(SALTED_BYTES_MAX)), ALL_BYTES_MAX // SALTED_BYTES_MAX
    for number in (*range(count + 1), count, count):  # A slot that is written again counts once.
        last.put(b"%d" % number, entry, 1)
    assert [last.take(slot, 1) for slot in (b"0", b"1")] == [None, entry]


def test_the_exhaustive_search_catches_a_client_that_trusts_its_guess() -> None:
    bounds = Bounds(again=2, reads=0, deviations=0, restarts=0, evictions=0, releases=0, ticks=4, plans=1)
    assert ExactExplorer(bounds).run().violation is None
    with applied("unchanged-by-a-guess"):
        violation = ExactExplorer(bounds).run().violation
    assert violation is not None
    assert "older entry" in violation.text
