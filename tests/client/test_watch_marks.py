"""A watch reports a transaction exactly if it has committed, also if its writer dies before the release."""

import asyncio
import time

import pytest

import sim
from quorumcache.client import Gap
from quorumcache.core import messages
from quorumcache.core.node.state import NodeState


async def raise_prices(transaction):
    transaction.set("price:tea", b"4")
    transaction.set("price:milk", b"4")
    transaction.set("a", b"")  # The smallest value holds the decision, and no watch below covers its key.


async def events_of(watch, seconds):
    events, end_s = [], time.monotonic() + seconds
    while (left_s := end_s - time.monotonic()) > 0 and (event := await watch.next(left_s)) is not None:
        assert not isinstance(event, Gap)
        events.append((event.key, event.value))
    return events


@pytest.mark.parametrize("verify", [False, True])
def test_a_watch_reports_a_confirmed_transaction_once_after_its_writer_has_died(verify):
    async def program(cluster):
        writer = await cluster.client(namespace="exact")
        reader = await cluster.client(None, namespace="exact", verify=verify)
        async with reader.watch("price:", values=True) as watch:
            await writer.transact(raise_prices)
            cluster.inject("cut client 1")
            return await events_of(watch, 90)

    for events in sim.check(program, [0, 1], round_trip_ms=20):
        assert sorted(events) == [("price:milk", b"4"), ("price:tea", b"4")]


def test_a_resumed_watch_reports_a_transaction_whose_marks_came_before_its_token():
    async def program(cluster):
        writer = await cluster.client(namespace="exact")
        reader = await cluster.client(None, namespace="exact")
        async with reader.watch("price:", values=True) as watch:
            polling = asyncio.create_task(events_of(watch, 0.8))
            await writer.transact(raise_prices)
            cluster.inject("cut client 1")
            events, token = await polling, watch.token
        async with reader.watch("price:", values=True, resume=token) as watch:
            return events + await events_of(watch, 20)

    (events,) = sim.check(program, [0], round_trip_ms=20)
    assert set(events) == {("price:milk", b"4"), ("price:tea", b"4")}


def test_a_watch_reports_no_transaction_that_was_never_decided():
    async def program(cluster):
        began_s = time.monotonic()
        writer = await cluster.client(namespace="exact")
        reader = await cluster.client(None, namespace="exact")
        await writer.set_many({"price:tea": b"3", "price:milk": b"3"})
        await asyncio.sleep(began_s + 2 - time.monotonic())
        async with reader.watch("price:", values=True) as watch:
            await asyncio.sleep(began_s + 3 - time.monotonic())
            abandoned = asyncio.create_task(writer.transact(raise_prices))
            events = await events_of(watch, 90)
            abandoned.cancel()
            await asyncio.gather(abandoned, return_exceptions=True)
            return events, await reader.get("price:tea")

    ((events, value),) = sim.check(program, [0], round_trip_ms=20, timeline="at 3.085 s cut client 1; never heal")
    assert (events, value) == ([], b"3")


def test_a_writer_ends_more_marks_in_one_round_than_an_answer_names(monkeypatch):
    async def program(cluster):
        survivor = await cluster.client(namespace="exact")
        await survivor.transact(lambda transaction: transaction.set("other", b""))
        for number in range(2, 10):
            writer = await cluster.client(namespace="exact")
            await writer.transact(lambda transaction, x=number: [transaction.set(f"{x}:{y}", b"4") for y in "ab"])
            cluster.inject(f"cut client {number}")
        marked = [state.slots.marked for state in states]
        before = max(map(len, marked))
        await asyncio.sleep(5 * survivor.configuration.op_time_us / 1e6)
        return before, sum(map(len, marked))

    states, begin = [], NodeState.__init__
    monkeypatch.setattr(NodeState, "__init__", lambda self, *x, **y: states.append(self) or begin(self, *x, **y))
    monkeypatch.setattr(messages, "CHANGES_MAX", 2)
    assert sim.check(program, [0], round_trip_ms=20, faults=0) == [(16, 0)]
