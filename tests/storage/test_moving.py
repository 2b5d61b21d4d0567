"""A node's storage moves to the next epoch in one transaction, or at the next start (§9; decision 0022)."""

import contextlib
import random
import sqlite3
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration, Limits, NamespaceInfo, WriterInfo, amend
from quorumcache.core.model import header_slot
from quorumcache.core.node.lifecycle.stored_state import Resumed, carry_with, drop_left, resume
from quorumcache.core.node.node import Node
from quorumcache.core.node.state import NodeLimits
from quorumcache.core.node.store.allowance import Allowances
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.node.store.records import Instance
from quorumcache.core.node.store.slots import Slots
from quorumcache.core.node.store.values import ValueStore
from quorumcache.core.node.upkeep import epoch_state
from quorumcache.core.node.upkeep.epoch_state import Carried, carry
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.errors import DiskFailed
from quorumcache.node.stored_state import StateInStorage
from quorumcache.storage import Identity, NotStored, SqliteStorage, rows
from quorumcache.storage.departed_shards import DepartedEntries
from quorumcache.wire.keys import verify
from tests.storage.stored_node import SOME, directory, killed
from tests.support.batches import Draft
from tests.support.cluster import START_US, configuration_of, key_of
from tests.support.epoch_change import with_nodes
from tests.support.exact import exact_configuration, lock_slot
from tests.support.slot_steps import KEYS as STEP_KEYS
from tests.support.slot_steps import SECOND_US, apply, picture, steps

KEY = key_of("node 0").public
FIRST = configuration_of(nodes=6, shards=8, writers=("w1", "w2"))
NOW_US = 50 * SECOND_US
frames = st.lists(steps, min_size=1, max_size=4)


def _revoking(before: Configuration) -> Configuration:
    """Return the next epoch, in which the writer of `slot_steps` is revoked."""
    return amend.successor_of(before, writers=(*before.writers, WriterInfo("steps", b"w" * 32, "revoked")))


def _replacing(before: Configuration) -> Configuration:
    """Return the next epoch, in which three new nodes replace two. Node 0 leaves shards 2 and 3 and joins shard 1."""
    return with_nodes(before, [0, 1, 2, 3, 6, 7, 8])


CHANGES: dict[str, Callable[[Configuration], Configuration]] = {
    "nothing": lambda before: amend.successor_of(before, grace_us=before.grace_us + 1),
    "a writer is revoked": _revoking,
    "nodes are replaced": _replacing,
    "old certificates no longer count": lambda before: amend.successor_of(before, oldest_epoch=before.epoch + 1),
    "fewer shards": lambda before: amend.successor_of(before, shards=2),
}


def slots_of(configuration: Configuration, *, on_disk: bool = False, bytes_max: int = 6000) -> Slots:
    slots = Slots(configuration, floor_us=0, recovering=False, bytes_max=bytes_max, promises_max=100)
    if on_disk:
        slots.values = ValueStore(slots, 1 << 20, kept_bytes_max=16)
    return slots


def identity_of(configuration: Configuration) -> Identity:
    return Identity(configuration.cluster_id, configuration.digest, KEY)


def begun(path: Path, *, on_disk: bool = False, durability: str = "process") -> tuple[SqliteStorage, Slots]:
    """Return new storage of the first epoch, with its slots."""
    storage, slots = SqliteStorage(path, boot="boot 1", durability=durability), slots_of(FIRST, on_disk=on_disk)
    assert not storage.open(identity_of(FIRST), slots)
    slots.journal = Journal()
    slots.journal.shards.update({shard.number: shard for shard in slots.shards})
    write(storage, slots)
    return storage, slots


def write(storage: SqliteStorage, slots: Slots) -> None:
    assert slots.journal is not None
    storage.write(slots.journal, slots)
    slots.journal.clear()


def carried(old: Slots, after: Configuration) -> tuple[Slots, Carried]:
    new = slots_of(after, on_disk=old.values is not None)
    counts = {bytes(32)} if after.oldest_epoch == 1 else set()
    moved = carry(old, new, KEY, NOW_US, counts)
    drop_left(new)
    return new, moved


def move(storage: SqliteStorage, slots: Slots) -> None:
    assert slots.journal is not None
    storage.move(identity_of(slots.configuration), slots.journal, slots)
    slots.journal.clear()


def seen(storage: SqliteStorage | None, slots: Slots) -> dict[str, Any]:
    """Return the slots' `picture`, with the values that are only on disk."""
    lacking = [held for held in slots.current.values() if not held.salted]
    if lacking:
        assert storage is not None
        for held, salted in zip(lacking, storage.fetch(lacking), strict=True):
            held.salted = salted
    found = picture(slots)
    for held in lacking:
        held.salted = b""
    return found


def loaded(path: Path, configuration: Configuration, *, boot: str = "boot 1", durability: str = "process") -> Any:
    """Return the stored state for this configuration, or None if there is none."""
    storage, slots = SqliteStorage(path, boot=boot, durability=durability), slots_of(configuration)
    try:
        return picture(slots) if storage.open(identity_of(configuration), slots) else None
    finally:
        storage.close()


def counts(path: Path) -> dict[str, int]:
    database = sqlite3.connect(path / "entries.sqlite")
    try:
        tables = ("entries", "batches", "prepares", "shards")
        return {table: database.execute(f"SELECT count(*) FROM {table}").fetchone()[0] for table in tables}
    finally:
        database.close()


def cool(slots: Slots, count: int) -> None:
    """Drop some values from memory, so that only storage has them."""
    assert slots.values is not None
    for _ in range(count):
        slots.values.cool_one(slots.memory.pools[0])


@settings(deadline=None, max_examples=60)
@given(frames, steps, st.sampled_from(list(CHANGES)), steps, st.booleans(), st.integers(0, 3))
@example(SOME, SOME[1], "nodes are replaced", SOME[2], True, 2)
@example(SOME, SOME[1], "a writer is revoked", SOME[2], False, 0)
def test_storage_matches_the_node_after_a_move(
    some: list[Any], unwritten: list[Any], change: str, more: list[Any], on_disk: bool, cooled: int
) -> None:
    """After a move, storage has exactly the node's entries and promises, and later writes work as usual.

    The move also writes the changes that were still waiting in the journal.
    """
    with directory() as path:
        storage, old = begun(path / "a", on_disk=on_disk)
        for each in some:
            apply(old, each)
            write(storage, old)
        if on_disk:
            cool(old, cooled)
        apply(old, unwritten)
        after = CHANGES[change](FIRST)
        new, _ = carried(old, after)
        move(storage, new)
        expected = seen(storage, new)
        moved = killed(path / "a", path / "b")
        apply(new, more)
        write(storage, new)
        later = seen(storage, new)
        storage.close()
        assert loaded(moved, after) == expected
        assert loaded(path / "a", after, boot="boot 2") == later
        found = counts(path / "a")
        assert found["entries"] == len(new.current)
        assert found["batches"] == len({id(held.batch) for held in new.current.values()})
        assert found["shards"] == after.shards
        assert loaded(moved, FIRST) is None, "the stored state must no longer count for the first epoch"


class Faulty:
    """A database that calls a function before each statement."""

    def __init__(self, database: Any, before: Callable[[], None]) -> None:
        self._database = database
        self._before = before

    def execute(self, *args: Any) -> Any:
        if args[0] != "ROLLBACK":
            self._before()
        return self._database.execute(*args)

    def executemany(self, *args: Any) -> Any:
        self._before()
        return self._database.executemany(*args)

    def close(self) -> None:
        self._database.close()


def _filled(path: Path) -> tuple[SqliteStorage, Slots]:
    storage, old = begun(path)
    for each in SOME:
        apply(old, each)
        write(storage, old)
    return storage, old


def test_a_node_that_is_killed_at_any_statement_of_the_move_is_in_one_epoch_or_the_other(tmp_path: Path) -> None:
    """If the process is killed during the move, storage still has the complete state of one of the two epochs."""
    after = _replacing(FIRST)
    storage, old = _filled(tmp_path / "a")
    before = picture(old)
    new, _ = carried(old, after)
    left: list[Path] = []
    storage._database = Faulty(  # type: ignore[assignment]
        storage._database, lambda: left.append(killed(tmp_path / "a", tmp_path / f"killed {len(left)}"))
    )
    move(storage, new)
    expected = picture(new)
    assert len(left) > 5
    assert expected != before
    for path in left:
        assert loaded(path, FIRST) == before, path
    assert loaded(killed(tmp_path / "a", tmp_path / "done"), after) == expected
    storage.close()


def test_a_move_that_fails_at_any_statement_keeps_the_old_epoch(tmp_path: Path) -> None:
    """If a statement of the move fails, storage keeps the state of the old epoch."""
    after = _replacing(FIRST)
    for number in range(100):
        path = tmp_path / str(number)
        storage, old = _filled(path)
        before = picture(old)
        new, _ = carried(old, after)
        passed = iter(range(number))

        def fail(passed: Iterator[int] = passed) -> None:
            if next(passed, None) is None:
                raise sqlite3.OperationalError("disk I/O error")

        storage._database = Faulty(storage._database, fail)  # type: ignore[assignment]
        try:
            move(storage, new)
        except NotStored:
            assert loaded(killed(path, tmp_path / f"{number} killed"), FIRST) == before
        else:
            assert number > 5
            return
        finally:
            storage._stop_threads()
            storage._release()
    raise AssertionError("the move did not succeed within 100 statements")


# --- nodes ---


class Home:
    """A node with storage that moves through several epochs."""

    def __init__(self, path: Path, *, limits: NodeLimits | None = None) -> None:
        self.path = path
        self.limits = limits or NodeLimits()
        self.chain = [FIRST]
        self.now_us = START_US
        self.storage = SqliteStorage(path, boot="boot 1")
        self.node = self.make(FIRST, Verifier(verify, [FIRST]))
        assert not self.storage.open(identity_of(FIRST), self.node.slots)
        journal = self.node.slots.journal = Journal()
        journal.shards.update({shard.number: shard for shard in self.node.slots.shards})
        self.write()

    def make(self, configuration: Configuration, verifier: Verifier) -> Node:
        info = configuration.node_by_key(KEY)
        assert info is not None
        node = Node(configuration, info.index, key_of("node 0").sign, verifier, started_us=None, limits=self.limits)
        node.leave_values_to_storage(kept_bytes_max=16)
        return node

    def write(self) -> None:
        write(self.storage, self.node.slots)

    def put(self, number: int, *, size: int = 100, writer: str = "w1", commit: bool = True, ttl_us: int = 0) -> None:
        draft = Draft(self.node.configuration, writer).put(
            f"k{number}", bytes(size), at_us=self.now_us + number, expires_at_us=ttl_us and self.now_us + ttl_us
        )
        if self.node.index in self.node.configuration.groups[draft.group].members:
            self.node.handle(draft.prepare(), self.now_us)
            if commit:
                self.node.handle(draft.commit(), self.now_us)
        self.write()

    def next(self, after: Configuration) -> Carried:
        """Move to the next epoch, as a running node does."""
        self.chain.append(after)
        old = self.node
        self.node = self.make(after, Verifier(verify, self.chain))
        return carry_with(StateInStorage(self.storage))(old, self.node, self.now_us)

    def killed(self, name: str) -> Home:
        """Return the node after a crash, before it starts again."""
        home = object.__new__(Home)
        home.__dict__.update(self.__dict__)
        home.path = killed(self.path, self.path.parent / name)
        return home

    def resume(self) -> Resumed | None:
        self.storage = SqliteStorage(self.path, boot="boot 1")
        found = resume(
            StateInStorage(self.storage), self.chain, KEY, self.make, verify, self.now_us, lambda _before: False
        )
        if found is not None:
            self.node = found.node
        return found

    def seen(self) -> dict[str, Any]:
        return seen(self.storage, self.node.slots)


def test_a_start_moves_stored_state_of_an_earlier_epoch(tmp_path: Path) -> None:
    """A node that was killed before its storage moved does so at its next start.

    The node's record already names the next epoch then, because it is written first.
    """
    home = Home(tmp_path / "a")
    for number in range(30):
        home.put(number, writer="w2" if number % 3 else "w1", commit=number % 4 > 0)
    crashed = home.killed("b")
    second = _replacing(FIRST)
    third = amend.revoke_writer(second, "w1")
    home.next(second)
    crashed_later = home.killed("c")
    crashed.chain = crashed_later.chain = [FIRST, second, third]
    first = home.next(third)
    assert (first.kept, len(home.node.slots.promises)) != (0, 0)
    for late in (crashed, crashed_later):
        found = late.resume()
        assert found is not None
        assert found.carried is not None
        # The node still lacks the data of the shard that it joined two epochs ago. It has to ask the old members.
        assert found.joining == [(FIRST, (1,))]
        assert late.node.slots.shards[1].recovering
        assert late.seen()["entries"] == home.seen()["entries"]
        assert late.seen()["promises"] == home.seen()["promises"]
        expected = late.seen()
        late.storage.close()
        again = late.resume()
        assert again is not None
        assert again.carried is None, "once is enough"
        assert late.seen() == expected
        late.storage.close()
    home.storage.close()


def test_votes_are_deleted_if_their_namespace_is_no_longer_exact(tmp_path: Path) -> None:
    """Votes are deleted if their namespace no longer uses compare-and-set.

    Otherwise the next start would find votes for an ordinary namespace, and reject the database as damaged.
    """
    before = exact_configuration()
    after = amend.successor_of(before, oldest_epoch=2, namespaces=(NamespaceInfo("test"),))
    storage, old = SqliteStorage(tmp_path, boot="boot 1"), slots_of(before)
    assert not storage.open(identity_of(before), old)
    old.journal = Journal()
    old.journal.shards.update({shard.number: shard for shard in old.shards})
    assert old.instances is not None
    old.instances.put(lock_slot("k"), Instance(bytes(48), bytes(32)))
    write(storage, old)
    new, _ = carried(old, after)
    assert new.memory.promises_bytes == 0
    move(storage, new)
    storage.close()
    assert loaded(tmp_path, after) == picture(new)


def test_state_of_a_configuration_outside_the_chain_is_set_aside(tmp_path: Path) -> None:
    home = Home(tmp_path / "a")
    home.put(1)
    home.storage.close()
    home.chain = [replace(FIRST, grace_us=7), amend.successor_of(replace(FIRST, grace_us=7), grace_us=8)]
    assert home.resume() is None
    assert "another configuration" in home.storage.set_aside
    home.storage.close()


def test_a_full_disk_stops_a_move_and_the_next_start_completes_it(tmp_path: Path) -> None:
    """If the disk is full during a move, the node stops, and its next start completes the move."""
    home = Home(tmp_path / "a")
    for number in range(40):
        home.put(number, commit=number % 4 > 0)
    database = home.storage._database
    assert database is not None
    (pages,) = database.execute("PRAGMA page_count").fetchone()
    database.execute("DELETE FROM probe")
    database.execute(f"PRAGMA max_page_count = {pages}").fetchall()
    # Small rows still fit into existing pages, so add entries until they need more.
    for number in range(200):
        draft = Draft(home.node.configuration, "w2", nonce=number).put(f"p{number}", at_us=home.now_us + number)
        home.node.handle(draft.commit(), home.now_us)
    with pytest.raises(DiskFailed, match="has begun, and storage cannot move to it"):
        home.next(_replacing(FIRST))
    crashed = home.killed("b")
    home.storage.close()
    found = crashed.resume()
    assert found is not None
    assert found.carried is not None
    assert found.carried.kept > 0
    crashed.storage.close()


def test_shards_that_a_node_left_stay_readable_until_forgotten(tmp_path: Path) -> None:
    """A node keeps the entries of shards that it left, because joining nodes may ask for them.

    A restart deletes them.
    """
    home = Home(tmp_path / "a", limits=NodeLimits(bytes_max=400_000))
    for number in range(120):
        home.put(number, size=5000 + number)
    cool(home.node.slots, 60)
    old = home.node
    expected = seen(home.storage, old.slots)["entries"]
    home.next(_replacing(FIRST))
    home.node.slots.hand_over()
    home.write()
    left = old.slots.current
    assert left
    assert {old.slots.shard(where).number for where in left} == {2, 3}
    assert not any(held.salted for held in left.values()), "values of shards that the node left must not stay in memory"
    assert old.slots.values is not None
    for request in (m.Report(1, FIRST.digest, number, b"") for number in (2, 3)):
        reply = old.handle(request, home.now_us)
        assert isinstance(reply, m.ReportReply)
        missing = list(old.slots.values.missing)
        assert len(missing) == len(reply.entries) > 0
        for held, salted in zip(missing, home.storage.fetch(missing), strict=True):
            old.slots.values.warm(held, salted)
        reply = old.handle(request, home.now_us)
        assert isinstance(reply, m.ReportReply)
        assert all(entry == expected[header_slot(entry.header)][1] for entry in reply.entries)
        old.slots.values.settle()
    assert old.slots.memory.bytes_used <= 100_000
    again = home.killed("b")
    assert counts(again.path)["entries"] == len(expected)
    found = again.resume()
    assert found is not None
    assert set(again.node.slots.current) == set(home.node.slots.current)
    assert counts(killed(again.path, tmp_path / "c"))["entries"] == len(again.node.slots.current)
    again.storage.close()
    assert home.storage.forget_left(7, latest=False) == 0
    for _ in range(-(-len(left) // 7)):
        home.storage.forget_left(7, latest=True)
    assert home.storage.forget_left(7, latest=True) == 0
    kept = home.seen()
    home.storage.close()
    assert counts(home.path)["entries"] == len(kept["entries"]) < len(expected)
    assert counts(home.path)["batches"] == len(kept["entries"])
    assert loaded(home.path, home.node.configuration) == kept


@settings(deadline=None, max_examples=40)
@given(st.lists(st.tuples(steps, st.integers(0, 3), st.sampled_from(["nothing", "away", "back"])), max_size=6))
@example([(SOME[0], 0, "away"), (SOME[1], 1, "nothing"), (SOME[2], 2, "back")])
@example([(SOME[0], 0, "away"), (SOME[1], 0, "back"), (SOME[2], 0, "away"), (SOME[1], 3, "nothing")])
@example([(SOME[0], 0, "away"), (SOME[1], 0, "back"), (SOME[0], 0, "nothing"), (SOME[1], 1, "nothing")])
def test_a_rejoined_shard_starts_empty(epochs: list[Any]) -> None:
    """A node that joins a shard again starts with the shard empty (§7), even if old rows are still stored.

    After the old rows are deleted, storage must have only the batches that the remaining entries refer to.
    """
    with directory() as path:
        storage, slots = begun(path / "a")
        for number, (some, forgets, change) in enumerate(epochs):
            before = slots.configuration
            # A node stores nothing of shards that it does not serve.
            apply(slots, [x for x in some if 0 in before.group_of(STEP_KEYS[x[1]]).members])
            write(storage, slots)
            names = {"nothing": None, "away": [0, 1, 2, 3, 6, 7, 8], "back": [0, 1, 2, 3, 4, 5]}[change]
            after = CHANGES["nothing"](before) if names is None else with_nodes(before, names)
            old = slots
            slots = slots_of(after)
            carry(old, slots, KEY, NOW_US, {bytes(32)})
            move(storage, slots)
            slots.hand_over()
            write(storage, slots)
            storage.forget_left(forgets, latest=number % 2 > 0)
            own = {s for s, group in enumerate(after.shard_groups) if 0 in group.members}
            left = killed(path / "a", path / f"killed {number}")
            found = loaded(left, after)
            assert found is not None
            served = {where: x for where, x in found["entries"].items() if after.shard_of(where) in own}
            assert served == picture(slots)["entries"]
            assert found["promises"] == picture(slots)["promises"]
        while storage.forget_left(1, latest=True):
            pass
        expected = picture(slots)
        storage.close()
        assert loaded(path / "a", slots.configuration) == expected
        assert counts(path / "a")["entries"] == len(slots.current)
        assert counts(path / "a")["batches"] == len({id(held.batch) for held in slots.current.values()})


def _served(slots: Slots, entries: dict[bytes, Any]) -> dict[bytes, Any]:
    own = slots.configuration.node_by_key(KEY)
    assert own is not None
    return {slot: x for slot, x in entries.items() if own.index in slots.configuration.group_of(slot).members}


def _leave_and_return(path: Path, seed: int) -> None:
    """Let a full node leave shards and join them again, while it writes, reaps, reports and crashes."""
    draw = random.Random(seed)
    home = Home(path / "a", limits=NodeLimits(bytes_max=40_000))
    try:
        for number in range(100):
            home.put(number, ttl_us=SECOND_US * (number % 5 == 0))
        for epoch, names in enumerate(([0, 1, 2, 3, 6, 7, 8], [0, 1, 2, 3, 4, 5]) * 2):
            old = home.node.slots
            expected = {slot: held.header for slot, held in _served(old, old.current).items()}
            home.next(with_nodes(home.node.configuration, names))
            slots = home.node.slots
            left = {slot: header for slot, header in expected.items() if not _served(slots, {slot: header})}
            assert left
            assert not old.current, "the move itself must not touch the entries"
            for step in range(6):
                home.now_us += 3 * SECOND_US
                slots.hand_over(draw.randrange(3))
                home.node.tick(home.now_us)
                for _ in range(draw.randrange(12)):
                    home.put(draw.randrange(200))
                home.write()
                home.storage.forget_left(draw.randrange(4), latest=False)
                if draw.random() < 0.4:
                    crashed = home.killed(f"killed {epoch} {step}")
                    found = crashed.resume()
                    crashed.storage.close()
                    assert found is not None, crashed.storage.set_aside
                    headers = {slot: held.header for slot, held in found.node.slots}
                    assert headers == {slot: held.header for slot, held in _served(slots, slots.current).items()}
            for number in {old.shard(slot).number for slot in left}:
                slots.hand_over(number=number)
            home.write()
            assert {slot: held.header for slot, held in old} == left
            assert all(home.storage.fetch(list(old.current.values())))
            assert slots.departure is None
    finally:
        home.storage.close()


@pytest.mark.parametrize("seed", range(3))
def test_keys_that_leave_gradually_reach_the_ended_epoch_and_never_return(tmp_path: Path, seed: int) -> None:
    _leave_and_return(tmp_path, seed)


def test_without_limits_a_crash_brings_back_the_rows_of_a_shard_that_was_left(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    move_ = DepartedEntries.move
    monkeypatch.setattr(DepartedEntries, "move", lambda *arguments: dict.fromkeys(move_(*arguments), 0))
    with pytest.raises(AssertionError, match=r"occurs twice|headers|Left contains"):
        _leave_and_return(tmp_path, 0)


def test_a_move_that_keeps_all_entries_looks_at_none(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """That holds after an earlier revocation too, and if a writer has limits."""
    home = Home(tmp_path / "a")
    limited = tuple(replace(each, limits=Limits(keys_max=1000)) for each in FIRST.writers)
    home.next(amend.revoke_writer(amend.successor_of(FIRST, writers=limited), "w2"))
    for number in range(20):
        home.put(number)
    monkeypatch.delattr(epoch_state, "_uncounted")
    monkeypatch.delattr(Allowances, "entered")
    assert home.next(_replacing(home.node.configuration)).gone > 0
    home.storage.close()


def test_stored_limits_keep_their_format() -> None:
    with contextlib.closing(sqlite3.connect(":memory:")) as database:
        assert rows.read_limits(database) == {}
        database.execute("CREATE TABLE limits (id INTEGER PRIMARY KEY, limits BLOB, crc INTEGER)")
        database.execute("INSERT INTO limits VALUES (1, x'82026403ce00011170', 4153916616)")
        assert rows.read_limits(database) == {2: 100, 3: 70_000}
        assert rows.limits_crc({2: 100, 3: 70_000}) == 4153916616
        database.execute("UPDATE limits SET limits = x'810264'")
        with pytest.raises(rows.Damaged):
            rows.read_limits(database)


@pytest.mark.parametrize("moves", [False, True])
def test_the_horizon_stands_in_for_promises_whatever_the_clock_says(tmp_path: Path, moves: bool) -> None:
    home = Home(tmp_path / "a")
    before = home.storage.transactions_count
    for number in range(20):
        home.put(number, commit=False)
    assert home.storage.transactions_count == before + 1
    latest_us = max(promise.header.time_us for promise in home.node.slots.promises)
    if moves:
        home.next(_replacing(FIRST))
    crashed = home.killed("b")
    home.storage.close()
    found = crashed.resume()
    crashed.storage.close()
    assert found is not None
    found.node.slots.resume(0)
    assert found.node.slots.floors.register_barrier_us >= latest_us
