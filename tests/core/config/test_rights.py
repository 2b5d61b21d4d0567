"""Rights and limits in the configuration, and how nodes apply them (§3, prepare rules 1 and 7)."""

import dataclasses
import random

import pytest

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import NO_PERMISSION, Failed, Found, Missed, Outcome, Written
from quorumcache.core.config import (
    Configuration,
    Limits,
    NamespaceInfo,
    RightInfo,
    WriterInfo,
    from_document,
    to_document,
)
from quorumcache.core.config.rights import ADMIN, DELETE_ROLE, READ, WRITE
from quorumcache.core.model import DELETE, PUT, encode_header, header_is_delete, header_writer, slot_of
from quorumcache.core.node.store.allowance import entry_size
from quorumcache.errors import ConfigurationError
from tests.support.cluster import Client, Cluster, configuration_of, key_of
from tests.support.steps import S, finish

SPACES = (NamespaceInfo("test", writers=("w1",)), NamespaceInfo("closed", writers=(), readers=()))
RIGHTS = (
    RightInfo(("w2",), "test", (WRITE,), "mine/"),
    RightInfo(("w2", "w3"), "closed", (READ, WRITE), "shared/"),
    RightInfo(("w3",), "closed", (DELETE_ROLE,)),
    RightInfo(("w1",), "closed", (ADMIN,)),
)


def configuration(**limits: Limits) -> Configuration:
    writers = tuple(WriterInfo(w, key_of(w).public, limits=limits.get(w, Limits())) for w in ("w1", "w2", "w3"))
    return dataclasses.replace(configuration_of(namespaces=SPACES), rights=RIGHTS, writers=writers)


def allowed(config: Configuration, writer: str, namespace: str, name: bytes) -> str:
    """Return the first letters of the rights that a writer has for a key."""
    roles = [role for role in (READ, WRITE, DELETE_ROLE) if _may(config, writer, role, namespace, name)]
    return "".join(role[0] for role in roles)


def _may(config: Configuration, writer: str, role: str, namespace: str, name: bytes) -> bool:
    key = key_of(writer).public if writer else b""
    return config.rights_table.may(key, role, namespace.encode(), name)


def test_permissions_follow_from_writers_readers_and_rights() -> None:
    config = configuration()
    table = {
        ("w1", "test", b"k"): "rwd",
        ("w2", "test", b"k"): "r",
        ("w2", "test", b"mine/k"): "rw",
        ("w2", "test", b"mine"): "r",
        ("", "test", b"k"): "r",
        ("w1", "closed", b"k"): "rwd",
        ("w2", "closed", b"k"): "",
        ("w2", "closed", b"shared/k"): "rw",
        ("w3", "closed", b"k"): "d",
        ("w3", "closed", b"shared/k"): "rwd",
        ("", "closed", b"shared/k"): "",
        ("w1", "unknown", b"k"): "",
    }
    for (writer, namespace, name), expected in table.items():
        assert allowed(config, writer, namespace, name) == expected, (writer, namespace, name)
    assert not config.rights_table.reading_is_open
    assert configuration_of().rights_table.reading_is_open
    # Nodes may read everything.
    assert config.rights_table.may(key_of("node 1").public, READ, b"closed", b"k")
    assert from_document(to_document(config)) == config


def test_rights_to_prefixes_add_up_and_the_wildcard_excludes_clients_that_are_not_writers() -> None:
    rights = (
        RightInfo(("w1",), "closed", (WRITE,), "a/"),
        RightInfo(("*",), "closed", (READ, WRITE), "all/"),
        RightInfo(("w1", "w2"), "closed", (WRITE, READ), "b/"),
    )
    config = dataclasses.replace(configuration_of(namespaces=SPACES), rights=rights)
    names = (b"a/k", b"b/k", b"all/k", b"k", b"")
    assert [allowed(config, "w1", "closed", name) for name in names] == ["w", "rw", "rw", "", ""]
    assert [allowed(config, "w3", "closed", name) for name in names] == ["", "", "rw", "", ""]
    assert [allowed(config, "", "closed", name) for name in names] == [""] * 5
    assert [allowed(config, "stranger", "closed", name) for name in names] == [""] * 5


@pytest.mark.parametrize("status", ["retired", "revoked"])
def test_only_active_writers_have_rights(status: str) -> None:
    writers = (WriterInfo("w1", key_of("w1").public, status),)
    config = dataclasses.replace(configuration_of(namespaces=SPACES), rights=RIGHTS[3:], writers=writers)
    assert allowed(config, "w1", "closed", b"k") == ""
    assert allowed(config, "w1", "test", b"k") == "r", "anyone may read there"
    assert config.rights_table.missing(key_of("w1").public, WRITE, b"test", b"k") == f"the writer is {status}"


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"rights": [{"writers": ["erin"], "namespace": "a", "may": ["read"]}]}, r"rights\[0\]\.writers: 'erin' is no"),
        ({"rights": [{"writers": ["w1"], "namespace": "b", "may": ["read"]}]}, r"rights\[0\]\.namespace: 'b' is no"),
        ({"rights": [{"writers": ["w1"], "namespace": "a", "may": ["rule"]}]}, r"rights\[0\]\.may: .* read, write"),
        ({"rights": [{"writers": ["w1"], "namespace": "a", "may": []}]}, r"rights\[0\]\.may"),
        ({"rights": [{"writers": ["w1"], "namespace": "a", "may": ["read"] * 2}]}, r"rights\[0\]\.may"),
        (
            {"rights": [{"writers": ["w1"], "namespace": "a", "may": ["read"], "prefix": "\n"}]},
            r"\.prefix: .* ASCII",
        ),
        ({"rights": [{"writers": ["w1"], "namespace": "a", "may": ["read"], "who": 1}]}, r"rights\[0\]\.who: unknown"),
        ({"rights": [{"writers": ["w1"], "namespace": "h", "may": ["read"], "prefix": "x"}]}, r"\.prefix: .* hide the"),
        ({"namespaces": [{"name": "a", "readers": ["erin"]}]}, r"namespaces\[0\]\.readers: 'erin' is not a writer"),
        ({"namespaces": [{"name": "a", "readers": ["anyone", "w1"]}]}, r"readers: 'anyone' is not a writer"),
        ({"writers": [{"name": "w1", "key": "11" * 32, "keys_max": -1}]}, r"writers\[0\]\.keys_max: -1 is not allowed"),
        ({"writers": [{"name": "w1", "key": "11" * 32, "keys": 1}]}, r"writers\[0\]\.keys: unknown field"),
    ],
)
def test_an_error_in_rights_or_limits_names_the_fault(changes: dict[str, object], message: str) -> None:
    document = to_document(configuration_of())
    document["writers"] = [{"name": "w1", "key": "11" * 32}]
    document["namespaces"] = [{"name": "a"}, {"name": "h", "encryption": "client", "hide_keys": True}]
    with pytest.raises(ConfigurationError, match=message):
        from_document({**document, **changes})


# --- at nodes ---


def put(client: Client, name: str, *, namespace: str = "test", kind: int = PUT, value: bytes = b"v") -> Outcome:
    """Write or delete a key, and return the outcome."""
    token = (namespace, name, kind, client.cluster.now_us, len(client.outcomes))
    client.core.write(slot_of(namespace.encode(), name.encode()), kind, b"" if kind == DELETE else value, 0, token)
    outcome = finish(client, token, within_us=7 * S)
    assert isinstance(outcome, Written | Failed)
    return outcome


@pytest.mark.parametrize(
    ("writer", "namespace", "name", "kind", "words"),
    [
        ("w2", "test", "k", PUT, "w2 has no right to write in namespace test for the key 'k'. Its rights there: "),
        ("w2", "test", "mine/k", PUT, ""),
        ("w2", "test", "mine/k", DELETE, "w2 has no right to delete in namespace test for the key 'mine/k'"),
        ("w3", "closed", "k", PUT, "w3 has no right to write in namespace closed for the key 'k'"),
        ("w3", "closed", "k", DELETE, ""),
        ("w2", "closed", "shared/k", PUT, ""),
        ("w1", "closed", "k", PUT, ""),
        ("w1", "test", "k", DELETE, ""),
    ],
)
def test_prepare_rule_1_names_the_right_that_is_missing(
    writer: str, namespace: str, name: str, kind: int, words: str
) -> None:
    cluster = Cluster(configuration=configuration())
    outcome = put(cluster.client(writer), name, namespace=namespace, kind=kind)
    if not words:
        assert isinstance(outcome, Written)
        return
    assert isinstance(outcome, Failed)
    assert outcome.kind == NO_PERMISSION
    assert words in outcome.detail
    role = "delete" if kind == DELETE else "write"
    assert cluster.nodes[0].denied_counts == {f"{writer}: {role}": 1}


def ask(cluster: Cluster, client: str | None, request: m.Request) -> m.Reply:
    """Return node 0's reply to a client with this writer's key.

    "" is a client without a key. With None, the node does not check who asks.
    """
    key = None if client is None else key_of(client).public if client else b""
    return cluster.nodes[0].handle(request, cluster.now_us, key)


@pytest.mark.parametrize("kind", ["Read", "ReadFull", "Outline", "Fields"])
def test_reads_of_every_kind_need_the_right(kind: str) -> None:
    cluster = Cluster(configuration=configuration())
    digest = cluster.configuration.digest
    secret, shared, public = (slot_of(n, k) for n, k in ((b"closed", b"k"), (b"closed", b"shared/k"), (b"test", b"k")))

    def request(*slots: bytes) -> m.Request:
        if kind == "Read":
            return m.Read(1, digest, list(slots), 0, len(slots))
        if kind == "ReadFull":
            return m.ReadFull(1, digest, list(slots))
        if kind == "Outline":
            return m.Outline(1, digest, slots[-1])
        return m.Fields(1, digest, slots[-1], b"\0", b"", b"")

    for client, slots, missing in (
        ("w1", [public, secret], ""),
        ("w2", [public, shared], ""),
        ("w2", [public, secret], "w2 has no right to read in namespace closed"),
        ("w3", [secret], "w3 has no right to read in namespace closed and has delete"),
        ("", [public], ""),
        ("", [public, shared], "a client without a key has no right to read in namespace closed for this key"),
        ("node 2", [secret], ""),
        (None, [secret], ""),
    ):
        reply = ask(cluster, client, request(*slots))
        if missing:
            assert isinstance(reply, m.Reject), (client, slots)
            assert reply.code == m.NOT_ALLOWED
            assert missing in reply.detail
        else:
            assert not (isinstance(reply, m.Reject) and reply.code == m.NOT_ALLOWED), (client, slots)
    assert sum(cluster.nodes[0].denied_counts.values()) == 3


def test_every_message_that_tells_of_entries_is_checked() -> None:
    """Each message that tells about entries is refused without the right to read them.

    A message that is added to the protocol must be put on one of these lists. Without a check, it would open every
    closed namespace.
    """
    cluster = Cluster(configuration=configuration())
    digest = cluster.configuration.digest
    group = next(iter(cluster.configuration.groups))
    secret = slot_of(b"closed", b"k")
    header = encode_header(secret, bytes(48), 0, bytes(32), 0, 0)
    closed = {
        m.Read: m.Read(1, digest, [secret], 0, 1),
        m.ReadSigned: m.ReadSigned(1, digest, [secret], 0, 1),
        m.Confirm: m.Confirm(1, digest, 0, 0, [secret]),
        m.ReadFull: m.ReadFull(1, digest, [secret]),
        m.Report: m.Report(1, digest, 0, b""),
        m.Outline: m.Outline(1, digest, secret),
        m.Difference: m.Difference(1, digest, secret, b""),
        m.Fields: m.Fields(1, digest, secret, b"\0", b"", b""),
        m.Scan: m.Scan(1, digest, group, b"closed", b"", m.Position(0), 10),
        m.ShardList: m.ShardList(1, digest, 0, b""),
        m.Witness: m.Witness(1, digest, secret, bytes(32)),
        m.Get: m.Get(1, digest, [secret]),
        m.Changes: m.Changes(1, digest, b"closed", b"k", True, 0, 0),
        m.Vote: m.Vote(1, digest, group, header, b"", bytes(64), bytes(48)),
        m.Lock: m.Lock(1, digest, group, header, b"", bytes(64), bytes(48), ()),
        m.VoteAll: m.VoteAll(1, digest, group, [header], [b""], bytes(64)),
        m.LockAll: m.LockAll(1, digest, group, [header], [b""], bytes(64), ()),
        m.ExactReport: m.ExactReport(1, digest, 0, b""),
        m.ReportRest: m.ReportRest(1, digest, 0, secret),
        m.Fences: m.Fences(1, digest, [], [secret]),
        m.AskLock: m.AskLock(1, digest, secret),
        m.NoteLoads: m.NoteLoads(1, digest, [secret]),
        m.StopLoads: m.StopLoads(1, digest, [secret]),
        m.ScanLoads: m.ScanLoads(1, digest, group, b"closed", b"", m.Position(0), 10, b""),
        m.AskTurn: m.AskTurn(1, digest, secret, bytes(36), 2),
    }
    # These need no check of the right to read:
    # - For writes, nodes check the signatures and certificates instead of the sender.
    # - `Ping` and `ShardSums` return only clocks and hashes.
    # - The reply to `Evidence` leaves out each proof about a slot that the client may not read.
    # - `Follow` and `SealEpoch` are about configurations. These are no secret, and every client needs them.
    harmless = {
        m.Prepare,
        m.PrepareIf,
        m.Release,
        m.Commit,
        m.CommitAll,
        m.Put,
        m.Forward,
        m.Ping,
        m.AskSilence,
        m.AskRoom,
        m.ShardSums,
        m.Evidence,
        m.Follow,
        m.SealEpoch,
    }
    assert {*closed, *harmless} == set(m.TABLE)
    for client in ("", "w2"):
        for request in closed.values():
            reply = ask(cluster, client, request)
            assert isinstance(reply, m.Reject), request
            assert reply.code == m.NOT_ALLOWED, request


def test_listing_takes_the_right_to_read_below_the_prefix() -> None:
    cluster = Cluster(configuration=configuration())
    group = next(iter(cluster.configuration.groups))
    for client, prefix, may in (("w2", b"shared/", True), ("w2", b"shared/x", True), ("w2", b"shared", False)):
        request = m.Scan(1, cluster.configuration.digest, group, b"closed", prefix, m.Position(0), 10)
        assert isinstance(ask(cluster, client, request), m.ScanReply) == may


def test_reports_are_for_nodes() -> None:
    """§7: Only nodes get reports of whole shards."""
    for config in (configuration(), configuration_of()):
        cluster = Cluster(configuration=config)
        request = m.Report(1, config.digest, 0, b"")
        for client in ("", "w1"):
            reply = ask(cluster, client, request)
            assert isinstance(reply, m.Reject)
            assert reply.code == m.NOT_ALLOWED
        assert isinstance(ask(cluster, "node 3", request), m.ReportReply)


@pytest.mark.parametrize("junk", [b"", b"\xff", b"\x04test", b"\x06closed\xff\xff", bytes(7)])
def test_a_read_of_a_malformed_slot_is_rejected_without_an_exception(junk: bytes) -> None:
    cluster = Cluster(configuration=configuration())
    assert isinstance(ask(cluster, "w2", m.ReadFull(1, cluster.configuration.digest, [junk])), m.Reject)


def test_a_client_does_not_ask_for_what_it_may_not_read() -> None:
    """A client does not ask for a key that it may not read. Otherwise the node would refuse the whole request."""
    cluster = Cluster(configuration=configuration())
    client = cluster.client("w2")
    client.core.read(slot_of(b"closed", b"k"), "secret")
    client.core.read(slot_of(b"closed", b"shared/k"), "shared")
    client.run()
    assert isinstance(client.outcomes["shared"], Missed)
    denied = client.outcomes["secret"]
    assert isinstance(denied, Failed)
    assert denied.kind == NO_PERMISSION
    assert "no right to read" in denied.detail


def test_a_read_fails_without_permission_if_f_plus_1_nodes_do_not_allow_it() -> None:
    cluster = Cluster(configuration=configuration())
    client = cluster.client("w1")
    for node in (1, 2):
        cluster.lies[node] = lambda request, reply: m.Reject(request.id, reply.clock_us, m.NOT_ALLOWED, "not you")
    client.core.read(slot_of(b"closed", b"k"), "read")
    client.run()
    cluster.advance(6 * S)
    assert client.outcomes["read"] == Failed(NO_PERMISSION, "not you")


# --- limits ---


@pytest.mark.parametrize(
    ("limits", "words"),
    [
        (Limits(value_bytes_max=10), "values of the writer w1 have at most 10 bytes"),
        (Limits(ttl_s_max=60), "values of the writer w1 live at most 60 s, and need a time to live"),
    ],
)
def test_limits_of_a_value_are_named(limits: Limits, words: str) -> None:
    cluster = Cluster(configuration=configuration(w1=limits))
    outcome = put(cluster.client("w1"), "k", value=bytes(11))
    assert isinstance(outcome, Failed)
    assert outcome.kind == NO_PERMISSION
    assert words in outcome.detail
    assert isinstance(put(cluster.client("w1"), "k", kind=DELETE), Written)
    # A writer that administers a namespace has no limits there.
    assert isinstance(put(cluster.client("w1"), "k", namespace="closed", value=bytes(11)), Written)


def test_a_writer_at_its_key_limit_may_only_overwrite_and_delete() -> None:
    cluster = Cluster(configuration=configuration(w1=Limits(keys_max=2)))
    client = cluster.client("w1")
    assert isinstance(put(client, "a"), Written)
    assert isinstance(put(client, "b"), Written)
    over = put(client, "c")
    assert isinstance(over, Failed)
    assert over.kind == NO_PERMISSION
    assert "the writer w1 is at its limit of 2 keys" in over.detail
    assert isinstance(put(client, "a", value=b"again"), Written)
    assert isinstance(put(client, "b", kind=DELETE), Written)
    assert isinstance(put(client, "c"), Written)
    # Deleting a key that does not exist makes no room.
    assert isinstance(put(client, "d", kind=DELETE), Written)
    assert isinstance(put(client, "d"), Failed)
    # Keys in a namespace that the writer administers do not count towards its limit.
    assert isinstance(put(client, "e", namespace="closed"), Written)
    assert isinstance(put(client, "c", kind=DELETE), Written)
    assert isinstance(put(client, "d"), Written)


def test_a_writer_at_its_byte_limit_may_not_write_larger_values() -> None:
    cluster = Cluster(configuration=configuration(w1=Limits(bytes_max=2000)))
    client = cluster.client("w1")
    assert isinstance(put(client, "a", value=bytes(800)), Written)
    assert isinstance(put(client, "b", value=bytes(800)), Written)
    for name, size in (("c", 300), ("a", 1300)):
        over = put(client, name, value=bytes(size))
        assert isinstance(over, Failed)
        assert "at its limit of 2000 bytes" in over.detail
    assert isinstance(put(client, "a", value=bytes(100)), Written)
    assert isinstance(put(client, "c", value=bytes(300)), Written)


def test_promises_count_towards_a_writers_limits() -> None:
    """Promised keys count too. Otherwise a writer could prepare a thousand keys before it commits the first."""
    cluster = Cluster(configuration=configuration(w1=Limits(keys_max=5)))
    client = cluster.client("w1")
    for i in range(20):
        client.core.write(slot_of(b"test", b"%d" % i), PUT, b"v", 0, i)
    client.run()
    for _ in range(700):
        cluster.advance(10_000)
        client.run()
    outcomes = [client.outcomes[i] for i in range(20)]
    assert sum(isinstance(outcome, Written) for outcome in outcomes) == 5
    refused = [outcome for outcome in outcomes if isinstance(outcome, Failed)]
    assert {outcome.kind for outcome in refused} == {NO_PERMISSION}
    for node in cluster.nodes.values():
        assert len(node.slots.current) == 5


def test_a_rate_limit_delays_writes_without_failing_them() -> None:
    cluster = Cluster(configuration=configuration(w1=Limits(writes_per_s=10)))
    client = cluster.client("w1")
    start_us = cluster.now_us
    for i in range(30):
        client.core.write(slot_of(b"test", b"%d" % i), PUT, b"v", 0, i)
    client.run()
    assert sum(isinstance(outcome, Written) for outcome in client.outcomes.values()) <= 10, (
        "only the writes of one second may go at once"
    )
    while len(client.outcomes) < 30 and cluster.now_us < start_us + 6 * S:
        cluster.advance(10_000)
        client.run()
    assert all(isinstance(outcome, Written) for outcome in client.outcomes.values())
    assert cluster.now_us - start_us >= 2 * S - 100_000, "the other 20 writes must take two more seconds"
    assert cluster.nodes[0].denied_counts["w1: limit"] > 0
    # The limit does not delay other writers.
    assert isinstance(put(cluster.client("w2"), "mine/k"), Written)


def test_recorded_use_always_equals_entries_and_promises() -> None:
    """The recorded use always equals the current entries and open promises, even after reaping and eviction."""
    limits = Limits(bytes_max=50_000, keys_max=40)
    cluster = Cluster(configuration=configuration(w1=limits, w2=limits))
    clients = [cluster.client("w1"), cluster.client("w2")]
    randomness = random.Random(3)
    cluster.down = {3}
    for _ in range(300):
        client = randomness.choice(clients)
        name = f"mine/{randomness.randrange(30)}"
        if randomness.randrange(4):
            put(client, name, value=randomness.randbytes(randomness.randrange(300)))
        else:
            put(client, name, kind=DELETE)
        if not randomness.randrange(10):
            cluster.advance(randomness.randrange(3 * S))
            for node in cluster.nodes.values():
                node.tick(cluster.now_us)
        if not randomness.randrange(30):
            slots = cluster.nodes[0].slots
            for slot in randomness.sample(sorted(slots.current), min(3, len(slots.current))):
                slots.drop(slot)
    for node in cluster.nodes.values():
        assert node.slots.allowances is not None
        for writer in ("w1", "w2"):
            key = key_of(writer).public
            used = node.slots.allowances._used[key]
            own = [(slot, stored) for slot, stored in node.slots if header_writer(stored.header) == key]
            assert used.stored == [
                sum(entry_size(stored.header) for _, stored in own),
                sum(not header_is_delete(stored.header) for _, stored in own),
                0,
            ]
            promised = [promise.header for promise in node.slots.promises if promise.header.writer == key]
            assert used.open == [
                sum(len(h.raw) + h.size for h in promised),
                sum(h.kind != DELETE for h in promised),
                0,
            ]


def test_a_right_to_read_opens_a_key_of_a_closed_namespace() -> None:
    cluster = Cluster(configuration=configuration())
    assert isinstance(put(cluster.client("w1"), "shared/k", namespace="closed", value=b"secret"), Written)
    reader = cluster.client("w3")
    reader.core.read(slot_of(b"closed", b"shared/k"), "read")
    reader.run()
    outcome = reader.outcomes["read"]
    assert isinstance(outcome, Found)
    assert outcome.salted[16:] == b"secret"


@pytest.mark.parametrize("kinds", [(DELETE, PUT), (PUT, DELETE)])
def test_a_forbidden_delete_and_a_write_of_the_same_key_do_not_share_their_outcome(kinds: tuple[int, int]) -> None:
    client = Cluster(configuration=configuration()).client("w2")
    tokens = {kind: client.delete("mine/k") if kind == DELETE else client.write("mine/k", b"v") for kind in kinds}
    client.run()
    denied = client.outcomes[tokens[DELETE]]
    assert isinstance(denied, Failed)
    assert denied.kind == NO_PERMISSION
    assert isinstance(client.outcomes[tokens[PUT]], Written)
