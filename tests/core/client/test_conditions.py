"""§3b: no other write comes between a conditional write and the entry that it relies on."""

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Found, Written
from quorumcache.core.client.pending_write import StampRange
from quorumcache.core.client.write_queue import GAVE_WAY
from quorumcache.core.model import DELETE, PUT, SALT_BYTES, TIME_US_MAX, header_stamp, slot_of
from quorumcache.core.node.split_requests import cut
from quorumcache.core.node.store.evicted import RECORDS_MIN
from quorumcache.core.node.store.unkept import UnkeptPromises
from tests.support.cluster import Client, Cluster, configuration_of, key_of, slot
from tests.support.steps import S, finish, value_of

Sent = list[tuple[int, m.Request]]


def look(client: Client, *, is_load: bool = False) -> m.Condition:
    """Read the key "a", and return the condition that it stays as it is."""
    since_us = client.cluster.now_us
    header = getattr(finish(client, client.read("a")), "header", b"")
    return m.Condition(since_us, header and header_stamp(header), is_load=is_load)


def write_if(client: Client, condition: m.Condition, kind: int = PUT, key: str = "a") -> object:
    token, value = object(), b"changed" if kind == PUT else b""
    client.core.write(slot(key), kind, value, 0, token, stamp_range=StampRange(0, TIME_US_MAX, condition=condition))
    return token


def deliver(client: Client, sent: Sent, nodes: tuple[int, ...] = (0, 1, 2, 3)) -> list[m.Reply | None]:
    return [client.deliver(node, request) for node, request in sent if node in nodes]


def held_commits(client: Client) -> Sent:
    """Let the client's write get its certificate, and return its commits. The client then stands still."""
    deliver(client, client.take())
    client.cluster.clients.remove(client)
    commits = client.take()
    assert {type(request) for _, request in commits} == {m.Commit}
    return commits


def with_value(cluster: Cluster) -> tuple[Client, Client]:
    """Store the key "a", and return two clients of different writers."""
    cluster.client("w3").set("a", b"old")
    cluster.advance(S)
    return cluster.client("w1"), cluster.client("w2")


def forget(cluster: Cluster, key: str) -> None:
    for node in cluster.nodes.values():
        node.slots.drop(slot(key))


# --- rule 1: nothing in between ---


def test_a_change_follows_the_entry_that_it_has_read() -> None:
    changer, _ = with_value(Cluster())
    assert isinstance(finish(changer, write_if(changer, look(changer))), Written)
    assert value_of(changer, "a") == b"changed"


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_change_gives_way_to_a_write_in_between(is_stored: bool) -> None:
    changer, rival = with_value(cluster := Cluster())
    condition, token = look(changer), rival.write("a", b"new")
    commits = held_commits(rival)
    deliver(rival, commits if is_stored else [])
    cluster.advance(3 * S)
    assert finish(changer, write_if(changer, condition)) == GAVE_WAY
    deliver(rival, commits)
    assert isinstance(rival.outcomes[token], Written)
    assert value_of(changer, "a") == b"new"


def test_a_dead_writer_holds_up_changes_for_six_seconds() -> None:
    changer, rival = with_value(cluster := Cluster())
    rival.write("a", b"lost")
    held_commits(rival)
    cluster.advance(6 * S - 1000)
    assert finish(changer, write_if(changer, look(changer))) == GAVE_WAY
    cluster.advance(2000)
    assert isinstance(finish(changer, write_if(changer, look(changer))), Written)


def test_a_dropped_promise_stops_only_the_slow_changes_of_its_key() -> None:
    changer, rival = with_value(cluster := Cluster(configuration=configuration_of(shards=1)))
    condition = look(changer)
    rival.write("a", b"new")
    held_commits(rival)
    cluster.advance(8 * S)
    for node in cluster.nodes.values():
        assert node.slots.drop_old_promises(cluster.now_us, 1) == 1
    assert finish(changer, write_if(changer, condition)) == GAVE_WAY
    assert isinstance(finish(changer, write_if(changer, m.Condition(condition.since_us, b""), key="b")), Written)


@pytest.mark.parametrize("has_note", [False, True])
def test_after_a_start_only_the_note_tells_which_keys_had_no_promise(has_note: bool) -> None:
    changer, rival = with_value(cluster := Cluster())
    rival.write("a", b"new")
    held_commits(rival)
    for slots in (node.slots for node in cluster.nodes.values()):
        note = slots.unkept.note(horizon_us := cluster.now_us + S // 2, 0, slots.promises)
        slots.put_back_promises(slot("a"), ())
        slots.unkept = UnkeptPromises()
        slots.unkept.restore(note)
        slots.unkept.resume(horizon_us + (not has_note))
    cluster.advance(S)
    assert finish(changer, write_if(changer, look(changer))) == GAVE_WAY
    outcome = finish(changer, write_if(changer, m.Condition(cluster.now_us, b""), key="b"))
    assert isinstance(outcome, Written) == has_note


def test_a_damaged_note_counts_as_a_crash() -> None:
    note = UnkeptPromises().note(9, 1, ())
    for damaged in (note[:-1], note[:4], note[:-1] + b"?", b""):
        (unkept := UnkeptPromises()).restore(damaged)
        unkept.resume(9)
        assert unkept.time_of(slot("a")) == 9


def test_a_condition_from_a_wrong_clock_is_refused() -> None:
    changer, _ = with_value(cluster := Cluster())
    assert finish(changer, write_if(changer, m.Condition(cluster.now_us + 3600 * S, None, True))) == GAVE_WAY


@pytest.mark.parametrize("kind", [PUT, DELETE])
def test_one_of_two_adds_or_deletes_succeeds(kind: int) -> None:
    cluster = Cluster()
    first, second = with_value(cluster) if kind == DELETE else (cluster.client("w1"), cluster.client("w2"))
    condition = m.Condition(cluster.now_us, None, has_value=kind == DELETE)
    token = write_if(first, condition, kind)
    commits = held_commits(first)
    cluster.advance(1000)
    assert finish(second, write_if(second, condition, kind)) == GAVE_WAY
    deliver(first, commits)
    assert isinstance(first.outcomes[token], Written)


# --- loaders, and entries that nodes have forgotten ---


@pytest.mark.parametrize("f", [0, 1])
@pytest.mark.parametrize("event", ["nothing", "overflow", "restart"])
def test_a_loader_gives_way_to_a_deletion_that_nodes_have_forgotten(f: int, event: str) -> None:
    cluster = Cluster(configuration=configuration_of(f, shards=1))
    loader, rival = cluster.client("w1"), cluster.client("w2")
    condition = look(loader, is_load=True)
    cluster.advance(S)
    finish(rival, rival.delete("a"))
    cluster.advance(20 * S)
    forget(cluster, "a")
    for slots in (node.slots for node in cluster.nodes.values()):
        for number in range(2 * RECORDS_MIN if event == "overflow" else 0):
            slots.floors.note_forgotten(slots.shards[0], slot(f"other {number}"), cluster.now_us - 3 * S)
        if event == "restart":
            slots.shards[0].evicted = type(slots.shards[0].evicted)()
            slots.resume(cluster.now_us)
    assert finish(loader, write_if(loader, condition)) == GAVE_WAY
    assert isinstance(finish(loader, write_if(loader, look(loader, is_load=True))), Written)


@pytest.mark.parametrize("f", [0, 1])
def test_the_deletions_of_other_keys_stop_no_slow_loader(f: int) -> None:
    cluster = Cluster(configuration=configuration_of(f, shards=1))
    loader, rival = cluster.client("w1"), cluster.client("w2")
    condition = look(loader, is_load=True)
    cluster.advance(S)
    finish(rival, rival.delete("b"))
    cluster.advance(60 * S)
    forget(cluster, "b")
    assert isinstance(finish(loader, write_if(loader, condition)), Written)


# --- rule 2: no lower stamp ---


def test_a_write_has_to_go_above_a_promised_change() -> None:
    changer, rival = with_value(cluster := Cluster())
    token = rival.write("a", b"new")
    prepares = rival.take()
    cluster.now_us += S // 10
    write_if(changer, look(changer))
    commits = held_commits(changer)
    deliver(rival, prepares)
    assert isinstance(finish(rival, token), Written)
    deliver(changer, commits)
    assert value_of(rival, "a") == b"new"


def test_released_promises_block_no_change_and_raise_no_floor() -> None:
    changer, other = with_value(cluster := Cluster())
    cluster.down = {2, 3}
    for _ in range(6):  # More than the nodes keep open.
        finish(changer, write_if(changer, m.Condition(cluster.now_us, None, True)))
        changer.run()
    cluster.down = set()
    assert cluster.nodes[0].slots.floors.max_us == 0
    assert isinstance(finish(other, write_if(other, look(other))), Written)


# --- rule 3: late entries ---


@pytest.mark.parametrize("is_stored", [False, True])
def test_no_node_confirms_a_late_write_that_a_change_undoes(is_stored: bool) -> None:
    changer, rival = with_value(cluster := Cluster())
    rival.write("a", b"late")
    late = held_commits(rival)
    cluster.advance(7 * S)
    write_if(changer, look(changer))
    commits = held_commits(changer)
    deliver(changer, commits if is_stored else [])
    assert [reply.codes for reply in deliver(rival, late)] == [bytes([m.PASSED])] * 4


def test_a_reader_finds_the_change_that_has_passed_a_late_write() -> None:
    """Node 0 has the late write. Node 3 is down, and the change is stored while the reader writes that entry back."""
    changer, rival = with_value(cluster := Cluster())
    rival.write("a", b"late")
    late = held_commits(rival)
    cluster.advance(7 * S)
    condition = look(changer)
    deliver(rival, late, (0,))
    write_if(changer, condition)
    commits = held_commits(changer)
    cluster.down = {3}
    reader = cluster.client(None)
    token = reader.read("a", full=True)
    deliver(reader, reader.take())
    write_backs = reader.take()
    deliver(changer, commits)
    deliver(reader, write_backs)
    outcome = finish(reader, token)
    assert isinstance(outcome, Found)
    assert outcome.salted[SALT_BYTES:] == b"changed"


def test_an_entry_that_arrived_after_a_miss_is_no_leftover() -> None:
    cluster = Cluster()
    loader, rival = cluster.client("w1"), cluster.client("w2")
    rival.write("a", b"late")
    late = held_commits(rival)
    cluster.advance(6 * S + S // 2)
    condition = look(loader, is_load=True)
    deliver(rival, late)
    assert finish(loader, write_if(loader, condition)) == GAVE_WAY
    assert value_of(loader, "a") == b"late"


# --- who may send what ---


def test_only_the_writer_states_conditions_and_releases_headers() -> None:
    changer, _ = with_value(cluster := Cluster())
    for key in "abc":
        write_if(changer, m.Condition(cluster.now_us, None, False), key=key)
    request, node = changer.take()[0][1], cluster.nodes[0]
    assert isinstance(request, m.PrepareIf)
    own, other = key_of("w1").public, key_of("w2").public
    release = m.Release(1, request.configuration, request.headers[1])
    for each in (request, release):
        assert node.handle(each, cluster.now_us, other).code == m.BAD_FORM
    assert cut(node, request, 1).step(cluster.now_us, other).code == m.BAD_FORM
    parts = request.id, request.configuration, request.group, request.writer, request.signature, request.headers
    replayed = node.handle(m.Prepare(*parts), cluster.now_us, other)
    assert [each.code for each in replayed.refusals] == [m.CONFLICT] * 3
    piecewise = cut(node, request, 1)
    while (reply := piecewise.step(cluster.now_us, own)) is None:
        pass
    assert [(each.position, each.code) for each in reply.refusals] == [(0, m.CONFLICT)]
    assert node.slots.open.keys() == {slot_of(b"test", b"b"), slot_of(b"test", b"c")}
