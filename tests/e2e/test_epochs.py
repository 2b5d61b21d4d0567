"""§9 over real sockets: a cluster moves from epoch to epoch under load, and clients follow by themselves.

For the single rules, see `tests/core/node/lifecycle/test_membership.py`. For the same with processes, see
`test_epochs_of_processes.py`.
"""

import asyncio
import shutil
from pathlib import Path
from typing import Any

import pytest

from quorumcache.client import Client, Gap, NearCache
from quorumcache.core.config import Configuration, NamespaceInfo, NodeInfo, amend
from quorumcache.driver.listing import Listing, Page
from quorumcache.errors import (
    ConfigurationError,
    DiskFailed,
    InvalidValue,
    OutcomeUnknown,
    PermissionDenied,
    Unavailable,
)
from quorumcache.files.proof import check_proof
from quorumcache.files.signing import write_draft
from quorumcache.net.epoch_change import chain_from
from quorumcache.node.joining import learn_missed, wait_for_missed
from quorumcache.storage import SqliteStorage
from quorumcache.wire.keys import SigningKey
from tests.support.changing_cluster import KEYS, Live, Load, live


@pytest.mark.thorough
@pytest.mark.parametrize(("storage", "tls"), [("memory", True), ("sqlite", False)])
async def test_a_cluster_changes_under_load(tmp_path: Path, storage: str, tls: bool) -> None:
    """Decisions 0016 and 0022: Under load, a writer is revoked, and nodes are added, replaced and removed.

    No read is stale, and no acknowledged write is lost. Only the nodes are told about the changes.
    """
    async with live(tmp_path, op_time_us=1_000_000, storage=storage, tls=tls) as cluster:
        founded = cluster.founded
        writer = await Client.connect(founded.signed, key=founded.writers["alice"])
        bob = await Client.connect(founded.signed, key=founded.writers["bob"])
        reader = await Client.connect(founded.signed, key=founded.reader)
        async with writer, bob, reader:
            await bob.set("bobs", b"secret")
            near = NearCache(reader, staleness=60.0)
            assert await near.get("bobs") == b"secret"
            new = [SigningKey.generate() for _ in range(3)]
            places = [f"127.0.0.1:{port}" for port in cluster.spare]
            async with Load(writer, reader, pause_s=0.3) as load:
                await asyncio.sleep(0.3)
                progress = await cluster.change(amend.revoke_writer(cluster.configuration, "bob"))
                assert progress.begun
                joining = [asyncio.create_task(cluster.join(key)) for key in new[:2]]
                after = amend.add_node(cluster.configuration, "n4", new[0].public, address=places[0])
                await cluster.change(after)
                await asyncio.wait_for(joining[0], 20)
                await cluster.refilled()
                await cluster.change(amend.add_node(cluster.configuration, "n5", new[1].public, address=places[1]))
                await asyncio.wait_for(joining[1], 20)
                await cluster.refilled()
                joining = [asyncio.create_task(cluster.join(new[2]))]
                replaced = cluster.running[founded.nodes[1].public]
                await cluster.change(amend.replace_node(cluster.configuration, "n1", new[2].public, address=places[2]))
                await asyncio.wait_for(joining[0], 20)
                await cluster.refilled()
                assert replaced.membership.has_left
                await replaced.stop()
                del cluster.running[founded.nodes[1].public]
                await cluster.change(amend.remove_node(cluster.configuration, "n3"))
                await cluster.refilled()
                await asyncio.sleep(0.3)
            assert {node.configuration.epoch for node in cluster.members()} == {6}
            assert writer.configuration.epoch == reader.configuration.epoch == 6
            final = await reader.get_many(KEYS, strict=True)
            assert all(load.acknowledged[key] <= int(final[key]) <= load.sent[key] for key in KEYS)
            assert await reader.get("bobs") is None
            assert await near.get("bobs") is None
            with pytest.raises(PermissionDenied):
                await bob.set("bobs", b"again")
            # A client that starts with the last cluster file or with the first one finds the same values.
            for signed in (cluster.signed, founded.signed):
                async with await Client.connect(signed, key=founded.reader) as late:
                    assert await late.get_many(KEYS, strict=True) == final


async def _go_over(cluster: Live, client: Client, after: Configuration) -> None:
    await cluster.change(after)
    while client.configuration.epoch != after.epoch:
        await client.get("k")
        await asyncio.sleep(0.05)


async def test_the_other_nodes_stay_reachable_for_a_client_when_one_leaves(tmp_path: Path) -> None:
    """If a node leaves, the client still counts all other nodes as reachable.

    Otherwise the client would ask a healthy node last. In mode primary, a read could then skip the primary, and the
    next node may have older values.
    """
    async with (
        live(tmp_path, nodes=5, op_time_us=1_000_000, is_new=True) as cluster,
        await Client.connect(cluster.signed, key=cluster.founded.reader) as client,
    ):
        await _go_over(cluster, client, amend.remove_node(cluster.configuration, "n1"))
        await asyncio.gather(*client._engine._leaving)
        assert all(client._engine._core.is_reachable(node) for node in range(4))


async def test_a_listing_continues_while_the_groups_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An iterator, a cursor and a deletion each meet every key once, although the next epoch has another order."""
    monkeypatch.setattr("quorumcache.driver.listing.LIMIT", 5)
    async with live(tmp_path, nodes=5, op_time_us=1_000_000, is_new=True) as cluster:
        founded = cluster.founded
        async with await Client.connect(founded.signed, key=founded.writers["alice"]) as client:
            await client.set_many(dict.fromkeys(KEYS, b"v"))
            keys, page = client.keys("key"), await client.scan("key", 3)
            first, scanned = await anext(keys), list(page.keys)
            # The client learns of the epoch only from the refusals of its listing.
            await cluster.change(amend.remove_node(cluster.configuration, "n1"))
            assert sorted([first, *[key async for key in keys]]) == sorted(KEYS)
            while page.cursor is not None:
                page = await client.scan("key", 3, page.cursor)
                scanned += page.keys
            assert sorted(scanned) == sorted(KEYS)
            listed_page = Listing.page

            async def and_another_epoch(*arguments: Any) -> Page:
                listed = await listed_page(*arguments)
                if client.configuration.epoch == 2:
                    await _go_over(cluster, client, amend.retire_writer(cluster.configuration, "bob"))
                return listed

            monkeypatch.setattr(Listing, "page", and_another_epoch)
            assert await client.delete_prefix("key") == len(KEYS)
            assert await client.get_many(KEYS) == {}


async def test_a_client_holds_to_the_limits_of_the_present_epoch(tmp_path: Path) -> None:
    small, large = (NamespaceInfo("default", value_bytes_max=size, ttl_s_max=size) for size in (10, 100))
    async with live(tmp_path, namespaces=(small,), op_time_us=1_000_000, is_new=True) as cluster:
        founded = cluster.founded
        async with await Client.connect(founded.signed, key=founded.writers["alice"]) as client:
            await _go_over(cluster, client, amend.successor_of(cluster.configuration, namespaces=(large,)))
            await client.set("k", bytes(100), ttl=100)
            with pytest.raises(InvalidValue, match="at most 100"):
                await client.set("k", bytes(101), ttl=100)


async def test_a_new_key_works_with_the_cluster_file_of_the_previous_epoch(tmp_path: Path) -> None:
    """A writer's rotated key works with the old cluster file, because a program may get the key before the file."""
    new, stranger = SigningKey.generate(), SigningKey.generate()
    async with live(tmp_path) as cluster:
        before = cluster.founded.signed
        await cluster.change(amend.rotate_key(cluster.configuration, "alice", new.public))
        async with await Client.connect(before, key=new) as alice:
            await alice.set("greeting", b"hello")
            assert await alice.get("greeting") == b"hello"
        with pytest.raises(PermissionDenied, match=r"not among the \d writers of cluster \S+, epoch 2"):
            await Client.connect(before, key=stranger)


async def test_a_value_of_an_earlier_epoch_is_proven_by_the_file_of_that_epoch(tmp_path: Path) -> None:
    """A value of an earlier epoch is proven with the cluster file of that epoch.

    `admin apply` leaves that file beside the present one, and a client finds it there.
    """
    file = tmp_path / "cluster.toml"
    async with live(tmp_path) as cluster:
        founded = cluster.founded
        async with await Client.connect(founded.signed, key=founded.writers["alice"]) as alice:
            await alice.set("k", b"v")
        await cluster.change(amend.retire_writer(cluster.configuration, "bob"))
        write_draft(file, cluster.signed)
        async with await Client.connect(file, key=founded.reader) as client:
            with pytest.raises(ConfigurationError, match="cluster-epoch-N"):
                await client.get("k", with_proof=True)
            write_draft(tmp_path / "cluster-epoch-1.toml", founded.signed)
            found = await client.get("k", with_proof=True)
        assert found is not None
        assert check_proof(found[1], trusted_admins=client.configuration.admins).configuration.epoch == 1


async def test_a_client_that_does_nothing_outlives_all_the_nodes_that_it_knew(tmp_path: Path) -> None:
    """A client that does nothing still follows the cluster, for example a gateway over a weekend.

    No request of such a client is refused, so it has to notice the next epoch by itself.
    """
    async with live(tmp_path, op_time_us=1_000_000, is_new=True) as cluster:
        founded = cluster.founded
        async with await Client.connect(founded.signed, key=founded.writers["alice"]) as idle:
            old = founded.nodes[0]
            new = SigningKey.generate()
            joining = asyncio.create_task(cluster.join(new))
            after = amend.replace_node(cluster.configuration, "n0", new.public, address=f"127.0.0.1:{cluster.spare[0]}")
            await cluster.change(after)
            await asyncio.wait_for(joining, 20)
            await cluster.refilled()
            await cluster.running.pop(old.public).stop()
            async with asyncio.timeout(10):
                while idle.configuration.epoch != 2:  # noqa: ASYNC110 - there is no event for this
                    await asyncio.sleep(0.05)
            await idle.set("k", b"v")


@pytest.mark.parametrize("storage", ["memory", "sqlite"])
async def test_a_node_finds_its_epoch_again(tmp_path: Path, storage: str) -> None:
    """Decision 0016, point 7: A node that starts with an old cluster file finds its epoch.

    This holds whether the node was stopped before or after the epoch changed.
    """
    async with live(tmp_path, op_time_us=1_000_000, is_new=True, storage=storage) as cluster:
        founded = cluster.founded
        async with await Client.connect(founded.signed, key=founded.writers["alice"]) as client:
            await client.set("k", b"v")
            away = founded.nodes[3]
            await cluster.running.pop(away.public).stop()
            await cluster.change(amend.retire_writer(cluster.configuration, "bob"))
            await client.set("k", b"w")
            node = await cluster.start(away)
            async with asyncio.timeout(20):
                while node.configuration.epoch != 2:  # noqa: ASYNC110 - as above
                    await asyncio.sleep(0.05)
            await cluster.refilled()
            await cluster.running.pop(founded.nodes[0].public).stop()
            assert (await cluster.start(founded.nodes[0])).configuration.epoch == 2
            await cluster.refilled()
            assert await client.get("k") == b"w"


async def test_a_node_that_was_away_shows_old_clients_the_later_epochs(tmp_path: Path) -> None:
    """A node that was away tells clients with an old cluster file which epochs followed.

    It starts with the present file, as `admin apply` leaves it. It is the only running node that the old file names.
    """
    async with live(tmp_path) as cluster:
        founded = cluster.founded
        away = founded.nodes[3]
        await cluster.running.pop(away.public).stop()
        await cluster.change(amend.retire_writer(cluster.configuration, "bob"))
        await cluster.change(amend.set_quota(cluster.configuration, "default", 1 << 20))
        record = cluster.record_of(away)
        await learn_missed(cluster.configuration, record, 5.0)
        for key in founded.nodes[:3]:
            await cluster.running.pop(key.public).stop()
        await cluster.start(away, cluster.configuration)
        chain = await chain_from(founded.configuration, timeout_s=5.0)
        assert [signed.configuration.epoch for signed in chain] == [2, 3]
        assert record.unfollowed(cluster.configuration) is None


async def test_a_node_that_missed_two_epochs_waits_for_a_peer_and_keeps_its_database(tmp_path: Path) -> None:
    async with live(tmp_path, is_new=True, storage="sqlite") as cluster:
        *others, away = cluster.founded.nodes
        await cluster.running.pop(away.public).stop()
        await cluster.change(amend.retire_writer(cluster.configuration, "bob"))
        await cluster.change(amend.set_quota(cluster.configuration, "default", 1 << 20))
        for key in others:
            await cluster.running.pop(key.public).stop()
        record = cluster.record_of(away)
        await wait_for_missed(cluster.configuration, record, tmp_path / "no database", 1.0)
        waiting = asyncio.create_task(wait_for_missed(cluster.configuration, record, tmp_path, 1.0))
        await asyncio.sleep(5)
        assert not waiting.done()
        await cluster.start(others[0])
        await asyncio.wait_for(waiting, 60)
        assert (await cluster.start(away, cluster.configuration)).lifecycle.resumed


async def test_a_node_whose_disk_is_full_changes_its_epoch_at_its_next_start(tmp_path: Path) -> None:
    """Decision 0022: A node whose disk is full moves to the next epoch at its next start.

    Its record says that the next epoch has begun, but its database still has the previous epoch's state.
    """
    async with live(tmp_path, op_time_us=1_000_000, is_new=True, storage="sqlite") as cluster:
        founded = cluster.founded
        async with await Client.connect(founded.signed, key=founded.writers["alice"]) as client:
            values = {f"k{i}": bytes([i]) * 50_000 for i in range(40)}  # More than a node has in memory.
            for key, value in values.items():
                await client.set(key, value)
            key = founded.nodes[2]
            full = cluster.running[key.public]
            assert 0 < full.status()["values_in_memory"] < 40
            # Nodes will leave shards and have to report them. A node that is still recovering cannot do that.
            await cluster.refilled()
            assert isinstance(full.storage, SqliteStorage)
            database = full.storage._database
            assert database is not None
            database.execute("PRAGMA query_only = 1").fetchall()
            # Two nodes join at once, so the nodes that leave have to report to them. Some values are only on their
            # disks.
            new = [SigningKey.generate() for _ in range(2)]
            places = [f"127.0.0.1:{port}" for port in cluster.spare]
            joining = [asyncio.create_task(cluster.join(each)) for each in new]
            first = cluster.configuration
            nodes = (*first.nodes, *(NodeInfo(4 + i, f"n{4 + i}", new[i].public, places[i]) for i in range(2)))
            changing = asyncio.create_task(cluster.change(amend.successor_of(first, nodes=nodes)))
            await asyncio.wait_for(full.failed.wait(), 20)
            assert isinstance(full.failure, DiskFailed)
            assert "cannot move to it" in str(full.failure)
            await cluster.running.pop(key.public).stop()
            again = await cluster.start(key)
            assert again.resumed
            assert again.configuration.epoch == 2
            assert again.status()["entries"] > 0
            await asyncio.gather(*joining, changing)
            await cluster.refilled()
            for name, value in values.items():
                assert await client.get(name) == value
            assert any(node.status()["values_in_memory"] < node.status()["entries"] for node in cluster.members())


async def test_a_watch_tells_of_a_gap(tmp_path: Path) -> None:
    """A watch continues in the next epoch, and reports a gap, because it may have missed changes."""
    async with live(tmp_path) as cluster:
        founded = cluster.founded
        client = await Client.connect(founded.signed, key=founded.writers["alice"])
        async with client, client.watch("k", interval=0.02) as watch:
            await client.set("k1", b"1")
            change = await watch.next(10)
            assert change is not None
            assert not isinstance(change, Gap)
            assert change.key == "k1"
            await cluster.change(amend.retire_writer(cluster.configuration, "bob"))
            assert await client.get("k1") == b"1"
            assert isinstance(await watch.next(10), Gap)
            await client.set("k2", b"2")
            async with asyncio.timeout(10):
                while (change := await watch.next(10)) is None or isinstance(change, Gap) or change.key != "k2":
                    pass


async def test_keys_with_fields_survive_the_replacement_of_a_node(tmp_path: Path) -> None:
    async with live(tmp_path, nodes=5, op_time_us=1_000_000, is_new=True) as cluster:
        founded = cluster.founded
        async with await Client.connect(founded.signed, key=founded.writers["alice"]) as client:
            maps = client.map_("m")
            await maps.set("a", b"1")
            await maps.set("b", b"2")
            await maps.remove("b")
            new = SigningKey.generate()
            joining = asyncio.create_task(cluster.join(new))
            await cluster.change(
                amend.replace_node(cluster.configuration, "n2", new.public, address=f"127.0.0.1:{cluster.spare[0]}")
            )
            await asyncio.wait_for(joining, 20)
            await cluster.refilled()
            assert await maps.items() == {"a": b"1"}
            await maps.set("c", b"3")
            assert await maps.items() == {"a": b"1", "c": b"3"}


async def test_late_nodes_and_clients_accept_entries_of_earlier_epochs(tmp_path: Path) -> None:
    """Certificates of earlier epochs still count, however late a node or client comes.

    The test writes values in the first epoch. Nodes that join or restart with a later cluster file must recover them.
    Clients must read them with the first cluster file and with the last.
    """
    async with live(tmp_path, op_time_us=1_000_000, is_new=True) as cluster:
        founded = cluster.founded
        async with await Client.connect(founded.signed, key=founded.writers["alice"]) as client:
            await client.set_many(dict.fromkeys(KEYS, b"first"))
        for _ in range(2):
            await cluster.change(
                amend.set_quota(cluster.configuration, "default", (cluster.configuration.epoch + 1) << 24)
            )
        for key in founded.nodes[:2]:
            await cluster.refilled()
            await cluster.running.pop(key.public).stop()
            await cluster.start(key, cluster.configuration)
        await cluster.refilled()
        new = SigningKey.generate()
        joining = asyncio.create_task(cluster.join(new))
        place = f"127.0.0.1:{cluster.spare[0]}"
        await cluster.change(amend.replace_node(cluster.configuration, "n3", new.public, address=place))
        await asyncio.wait_for(joining, 20)
        await cluster.refilled()
        assert len(cluster.running[new.public].node.slots.current) == len(KEYS)
        await cluster.running.pop(founded.nodes[3].public).stop()
        # This node has nothing except the last cluster file, so it has to ask for the earlier epochs.
        shutil.rmtree(cluster.record_of(founded.nodes[0]).directory)
        await cluster.running.pop(founded.nodes[0].public).stop()
        node = await cluster.start(founded.nodes[0], cluster.configuration)
        await cluster.refilled()
        assert len(node.node.slots.current) == len(KEYS)
        for signed in (founded.signed, cluster.signed):
            async with await Client.connect(signed, key=founded.reader) as late:
                assert await late.get_many(KEYS, strict=True) == dict.fromkeys(KEYS, b"first")


@pytest.mark.parametrize("storage", ["memory", "sqlite"])
async def test_locks_and_counts_survive_a_change_of_epoch(tmp_path: Path, storage: str) -> None:
    """§17, "Epochs": Over a change of epoch, `incr` never returns a number twice, and a lock stays held.

    The lock of a revoked writer is free.
    """
    spaces = (NamespaceInfo("locks", "exact"),)
    async with live(tmp_path, namespaces=spaces, op_time_us=1_000_000, is_new=True, storage=storage) as cluster:
        founded = cluster.founded
        alice = await Client.connect(founded.signed, key=founded.writers["alice"])
        bob = await Client.connect(founded.signed, key=founded.writers["bob"])
        async with alice, bob:
            async with asyncio.timeout(60):
                while any(node.status()["shards_silent"] for node in cluster.members()):  # noqa: ASYNC110 - as above
                    await asyncio.sleep(0.1)
            results: list[int] = []
            unknown = 0

            async def count(client: Client) -> None:
                nonlocal unknown
                for _ in range(15):
                    try:
                        results.append(await client.incr("n"))
                    except (OutcomeUnknown, Unavailable) as error:
                        unknown += isinstance(error, OutcomeUnknown)

            counting = asyncio.create_task(count(alice))
            async with alice.lock("held", ttl=30.0) as mine:
                await cluster.change(amend.set_quota(cluster.configuration, "locks", 1 << 20))
                assert await alice.get("held") is not None
                assert mine.token
            await counting
            theirs = bob.lock("bobs", ttl=60.0)
            await theirs.__aenter__()
            await cluster.change(amend.revoke_writer(cluster.configuration, "bob"))
            async with asyncio.timeout(20), alice.lock("bobs", ttl=30.0) as after:
                assert after.token > theirs.token
            counting = asyncio.create_task(count(alice))
            await counting
            assert len(set(results)) == len(results)
            assert len(results) <= await alice.incr("n", 0) <= len(results) + unknown


@pytest.mark.parametrize("storage", ["memory", "sqlite"])
async def test_nodes_are_replaced_under_locks_and_counts(tmp_path: Path, storage: str) -> None:
    """§17, "Epochs": A node joins while clients count, and is told of their locks.

    Then another node stops, so that the joined one is needed.
    """
    spaces = (NamespaceInfo("locks", "exact"),)
    async with live(tmp_path, namespaces=spaces, op_time_us=1_000_000, is_new=True, storage=storage) as cluster:
        founded, results, unknown = cluster.founded, list[int](), 0

        async def all_vote() -> None:
            async with asyncio.timeout(60):
                while any(node.status()["shards_silent"] for node in cluster.members()):  # noqa: ASYNC110 - as above
                    await asyncio.sleep(0.1)

        async def count(client: Client) -> None:
            nonlocal unknown
            for _ in range(30):
                try:
                    results.append(await client.incr("n"))
                except (OutcomeUnknown, Unavailable) as error:
                    unknown += isinstance(error, OutcomeUnknown)

        async with await Client.connect(founded.signed, key=founded.writers["alice"]) as alice:
            await all_vote()
            async with alice.lock("held", ttl=60.0) as mine:
                counting = asyncio.create_task(count(alice))
                new = SigningKey.generate()
                joining = asyncio.create_task(cluster.join(new))
                place = f"127.0.0.1:{cluster.spare[0]}"
                await cluster.change(amend.replace_node(cluster.configuration, "n3", new.public, address=place))
                await asyncio.wait_for(joining, 20)
                await counting
                await all_vote()
                await cluster.running.pop(founded.nodes[0].public).stop()
                await count(alice)
                async with await Client.connect(founded.signed, key=founded.writers["bob"]) as bob:
                    assert not await bob.add("held", b"mine", ttl=1.0)
                assert mine.token
            assert len(results) > 30, "counting must go on with the node that joined"
            assert len(set(results)) == len(results)
            assert len(results) <= await alice.incr("n", 0) <= len(results) + unknown


@pytest.mark.parametrize("storage", ["memory", "sqlite"])
async def test_all_nodes_start_empty_after_a_change_of_the_number_of_shards(tmp_path: Path, storage: str) -> None:
    """If the number of shards changes while all nodes are stopped, each node begins empty and waits for no other."""
    spaces = (NamespaceInfo("default"), NamespaceInfo("locks", "exact"))
    async with live(tmp_path, namespaces=spaces, op_time_us=500_000, storage=storage) as cluster:
        for key in cluster.founded.nodes:
            await cluster.running.pop(key.public).stop()
        after = amend.successor_of(cluster.configuration, shards=2 * cluster.configuration.shards)
        for key in cluster.founded.nodes:
            await cluster.start(key, after)
        async with asyncio.timeout(40):
            while any(n.status()["shards_recovering"] or n.status()["shards_silent"] for n in cluster.members()):  # noqa: ASYNC110 - as above
                await asyncio.sleep(0.05)


async def test_an_impossible_change_is_refused_before_any_seal(tmp_path: Path) -> None:
    """A change that cannot be made is refused before anything changes.

    A smaller f is refused, because every node would start empty. If too few nodes run, no node seals its epoch.
    """
    async with live(tmp_path) as cluster:
        with pytest.raises(ConfigurationError, match="every node starts empty"):
            await cluster.change(amend.successor_of(cluster.configuration, f=0))
        assert not any(node.membership.is_sealed for node in cluster.running.values())
    async with live(tmp_path / "other") as cluster:
        for key in cluster.founded.nodes[:2]:
            await cluster.running.pop(key.public).stop()
        progress = await cluster.change(amend.retire_writer(cluster.configuration, "bob"), timeout_s=1.0)
        assert not progress.sealed
        assert progress.lacking == 1
        assert not any(node.membership.is_sealed for node in cluster.running.values())
