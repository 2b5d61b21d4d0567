"""Two outboxes in one incarnation, as a machine leaves them that is cloned with its memory."""

import asyncio
from itertools import combinations
from pathlib import Path
from typing import Any

import pytest

from quorumcache import Client
from quorumcache.client.outbox.confirmations import Confirmations
from quorumcache.client.outbox.counters import CounterDelivery
from quorumcache.driver.namespace.operations import Operations
from quorumcache.testing import LocalCluster
from sim.machines.outbox_files import clone_outbox
from tests.support.flushing import drained

#: A delivery has two batches of requests. An order says which of the four are those of the second twin.
ORDERS = list(combinations(range(4), 2))


class Race:
    """Lets the batches of two deliveries run one by one."""

    def __init__(self, monkeypatch: Any) -> None:
        self.turns: list[str] = []
        self._moved = asyncio.Condition()
        self._names: dict[object, str] = {}
        deliver = CounterDelivery.deliver

        async def named(delivery: CounterDelivery, parcels: Any) -> None:
            name = self._names[delivery._operations] = delivery._round._file.directory
            await deliver(delivery, parcels)
            async with self._moved:
                self.turns = [turn for turn in self.turns if turn != name]
                self._moved.notify_all()

        monkeypatch.setattr(CounterDelivery, "deliver", named)
        for method in ("read_many", "run_many"):
            monkeypatch.setattr(Operations, method, self._in_turn(getattr(Operations, method)))

    def _in_turn(self, run: Any) -> Any:
        async def in_turn(operations: Operations, batch: Any, **options: Any) -> Any:
            if not batch or self._names.get(operations) not in self.turns:
                return await run(operations, batch, **options)
            name = self._names.pop(operations)  # One of the methods may call the other.
            async with self._moved:
                await self._moved.wait_for(lambda: self.turns[0] == name)
                outcomes = await run(operations, batch, **options)
                self._names[operations] = self.turns.pop(0)
                self._moved.notify_all()
            return outcomes

        return in_turn


@pytest.mark.thorough
@pytest.mark.parametrize("amounts", [(1, 1), (1, 2**40), (-(2**40), 2**41)])
async def test_an_add_of_a_twin_counts_or_is_a_dead_letter(
    cluster: LocalCluster, tmp_path: Path, monkeypatch: Any, amounts: tuple[int, int]
) -> None:
    race = Race(monkeypatch)
    for number, order in enumerate(ORDERS):
        key, disks = str(number), [tmp_path / f"{name}{number}" for name in "ab"]
        async with await cluster.client() as one, await cluster.client() as other:
            await add(one, disks[0], key, 100)
            assert not await later_letters(one, disks[0])
            clone_outbox(*disks)
            race.turns = [str(disks[step in order]) for step in range(4)]
            await asyncio.gather(*map(add, (one, other), disks, (key, key), amounts, strict=False))
            buried = [await later_letters(one, disks[0]), await later_letters(other, disks[1])]
            allowed = {100}
            for amount, letters in zip(amounts, buried, strict=True):
                assert letters in ([], [("undecided", amount)])
                allowed = {total + amount for total in allowed} | (allowed if letters else set())
            assert (value := await one.counter(key).value()) in allowed, order

            await asyncio.gather(*map(add, (one, other), disks, (key, key), (2**42, 2**43), strict=False))
            assert await one.counter(key).value() == value + 2**42 + 2**43, order


async def test_a_twin_that_closes_early_reports_its_replaced_add(
    cluster: LocalCluster, client: Client, tmp_path: Path, monkeypatch: Any
) -> None:
    monkeypatch.setattr("quorumcache.client.outbox.handles.salted", lambda amount: (amount, 0))
    race, disks = Race(monkeypatch), [tmp_path / name for name in "ab"]
    async with await cluster.client() as one, await cluster.client() as other:
        await add(one, disks[0], "n", 100)
        assert not await later_letters(one, disks[0])
        clone_outbox(*disks)
        race.turns = list(map(str, disks * 2))
        assert await asyncio.gather(*map(add, (one, other), disks, "nn", (1, 2**40), strict=False)) == [[], []]
    assert await client.counter("n").value() == 100 + 2**40
    assert [letter.amount for letter in await client.outbox(disks[0]).dead_letters()] == [1]


async def test_twins_that_part_before_their_first_add_need_no_dead_letter(client: Client, tmp_path: Path) -> None:
    await client.outbox(tmp_path / "a").flush()
    clone_outbox(tmp_path / "a", tmp_path / "b")
    assert [await add(client, tmp_path / name, "n", 1) for name in "ab"] == [[], []]
    assert await client.counter("n").value() == 2


async def test_the_confirmation_of_a_new_counter_is_due_before_its_end(client: Client, tmp_path: Path) -> None:
    await (outbox := client.outbox(tmp_path)).counter("n", ttl=60).add()
    await outbox.flush()
    due_us = await outbox._courier().file.call(lambda tables: Confirmations(tables).next_us())
    assert client._operations.left_s(due_us) < await client.counter("n").ttl()


async def later_letters(client: Client, disk: Path) -> list[tuple[str, int]]:
    """Return the dead letters after a round for which all confirmations are due."""
    outbox, due, settle = client.outbox(disk), Confirmations.due, Confirmations.settle
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Confirmations, "due", lambda self, *_: due(self, 2**62))
        patch.setattr(Confirmations, "settle", lambda self, found, _: settle(self, found, 2**62))
        await outbox.set_("other").add("change")
        await drained(outbox, 30)
    return [(letter.cause, letter.amount) for letter in await outbox.dead_letters()]


async def add(client: Client, disk: Path, key: str, amount: int) -> list[tuple[str, int]]:
    """Deliver an add, and return all dead letters."""
    outbox = client.outbox(disk, durability="process")
    await outbox.counter(key).add(amount)
    await drained(outbox, 30)
    return [(letter.cause, letter.amount) for letter in await outbox.dead_letters()]
