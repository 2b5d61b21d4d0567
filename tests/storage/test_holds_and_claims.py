"""SQLite keeps holds, the claims of authors, and the time until which a mark is undecided."""

from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

from quorumcache.core.client.transaction.marks import seen_in, version_of
from quorumcache.core.config.authors import author_of, authors_in
from quorumcache.core.model import header_expires_at, header_writer
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.node.store.slots import Slots
from quorumcache.storage import Identity, SqliteStorage
from tests.core import transactions as tx
from tests.core.client.exact.test_expiry import abandon, touch
from tests.support import exact
from tests.support.cluster import Cluster, key_of
from tests.support.exact import exact_configuration, lock_slot
from tests.support.steps import S


@contextmanager
def restarted(directory: Path) -> Iterator[tuple[Cluster, Slots]]:
    """Yield a cluster, and empty slots. After the block, these have what the storage of node 0 has kept."""
    cluster = Cluster(configuration=exact_configuration())
    node, loaded = cluster.nodes[0], Cluster(configuration=cluster.configuration).nodes[0].slots
    identity = Identity(cluster.configuration.cluster_id, cluster.configuration.digest, node.key)
    with closing(SqliteStorage(directory)) as storage:
        storage.open(identity, node.slots)
        node.slots.journal = journal = Journal()
        journal.shards.update({shard.number: shard for shard in node.slots.shards})
        yield cluster, loaded
        storage.write(journal, node.slots)
    with closing(SqliteStorage(directory)) as storage:
        assert storage.open(identity, loaded)
        loaded.resume(cluster.now_us)


def test_a_hold_outlasts_a_restart(tmp_path: Path) -> None:
    with restarted(tmp_path) as (cluster, slots):
        client = cluster.client()
        end_us = header_expires_at(tx.outcome_of(client, exact.ask(client, exact.put(b"login", 10 * S))).header)
        abandon(cluster, touch, 1)
    assert slots.instances.get(lock_slot()).held_us == end_us
    assert slots.instances.holds.is_open(lock_slot(), end_us)


def test_claims_and_the_time_of_a_mark_outlast_a_restart(tmp_path: Path) -> None:
    with restarted(tmp_path) as (cluster, slots):
        owner, author, reader = cluster.client("w1"), cluster.client("w3"), cluster.client("w2")
        old = {key: tx.outcome_of(author, exact.ask(author, exact.put(b"old", 60 * S), key)).header for key in "ab"}
        for key in "ab":
            tx.begin(owner, {key: b"new", f"{key} too": b"much longer"}, {lock_slot(key): version_of(old[key])})
        while tx.marks_in(cluster) < 4:
            tx.play(owner, 1)
        cluster.clients.remove(owner)
        cluster.advance(2 * S)
        assert tx.value_of(reader, "b") == b"old"
    marked, undone = (slots.entry_of(slots.current[lock_slot(key)]) for key in "ab")
    mark = seen_in(marked.header, marked.salted).mark
    assert mark.undecided_until_us == header_expires_at(old["a"])
    assert authors_in(marked.header) == {mark.old.version: key_of("w3").public, mark.new.version: key_of("w1").public}
    assert (author_of(undone.header), header_writer(undone.header)) == (key_of("w3").public, key_of("w2").public)
