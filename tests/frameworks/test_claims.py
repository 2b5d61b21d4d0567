"""A backend's change in a plain namespace, and the late writes that must not undo it."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any

import pytest

from quorumcache.client import Client
from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Missed
from quorumcache.core.config import NamespaceInfo
from quorumcache.errors import DeadlineExceeded, OutcomeUnknown, QueueFull
from quorumcache.frameworks.claims import Claim, name_for
from quorumcache.frameworks.entries import Entries
from quorumcache.testing import LocalCluster
from tests.support.monitoring import until


@pytest.fixture
async def client() -> AsyncIterator[Client]:
    async with LocalCluster(tls=False, op_time=30.0, namespaces=[NamespaceInfo("exact", "exact")]) as cluster:
        client = await cluster.client()
        await client.set("n", b"0")
        yield client


class SlowWrite:
    """Increments the key `n`. The grants for the write arrive only after `resume`."""

    def __init__(self, client: Client) -> None:
        self._engine = client._engine
        self._receive = self._engine._core.receive
        self._engine._core.receive = self._hold_grants
        self.grants: list[tuple[int, Any]] = []
        self.entries = Entries(SimpleNamespace(_twin=client), None)
        self.call = asyncio.create_task(self.entries.change(b"n", lambda value: b"1", 600))

    def _hold_grants(self, node: int, reply: Any, now_us: int) -> None:
        if isinstance(reply, m.PrepareReply):
            self.grants.append((node, reply))
        else:
            self._receive(node, reply, now_us)

    def resume(self) -> None:
        self._engine._core.receive = self._receive
        for node, reply in self.grants:
            self._engine._on_replies(node, [reply])


async def is_locked(client: Client) -> bool:
    return bool([key async for key in client.namespace("exact").keys("changing ")])


async def test_a_cancelled_change_keeps_its_lock_until_its_write_has_ended(client: Client) -> None:
    write = SlowWrite(client)
    await until(lambda: write.grants)
    write.call.cancel()
    await asyncio.wait([write.call])
    assert await is_locked(client)
    write.resume()
    assert await write.entries.change(b"n", lambda value: value + b"+1", 600)
    await asyncio.sleep(1)
    assert (await client.get("n"), await is_locked(client)) == (b"1+1", False)


@pytest.mark.thorough
async def test_a_change_keeps_its_lock_if_its_write_is_not_confirmed(client: Client) -> None:
    write = SlowWrite(client.namespace(timeout=3))
    with pytest.raises(OutcomeUnknown):
        await write.call
    assert await is_locked(client)


async def test_a_change_that_outlasts_its_lock_is_not_acknowledged(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = SlowWrite(client)
    await until(lambda: write.grants)
    monkeypatch.setattr(Claim, "is_held", False)
    write.resume()
    with pytest.raises(OutcomeUnknown, match="longer than its claim"):
        await write.call


async def test_a_loader_that_ran_after_an_uncertain_miss_does_not_reset_a_counter(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await asyncio.sleep(2 * client.configuration.max_skew_us / 1e6)  # A more recent write would win by its stamp.
    entries, engine = Entries(SimpleNamespace(_twin=client), None), client._engine
    with monkeypatch.context() as patch:
        patch.setattr(engine._core, "read", lambda slot, token, **_: engine._core.done.append((token, Missed(1))))
        assert await entries.aget_or_set(b"n", lambda: b"loaded", 600) == b"loaded"
        await until(lambda: not engine.loads)
    assert await client.get("n") == b"0"


async def test_the_write_of_a_holder_releases_its_claim(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumcache.frameworks.claims.SPENT_CLAIMS_S", 1000)
    for _ in range(2):
        entries = Entries(SimpleNamespace(_twin=client.namespace(timeout=1)), None)
        assert await entries.change(b"n", lambda value: value + b"+1", 600)
        assert await is_locked(client)


@pytest.mark.parametrize("has_expired", [False, True])
async def test_a_leftover_claim_does_not_block_a_key_that_is_gone(
    client: Client, monkeypatch: pytest.MonkeyPatch, has_expired: bool
) -> None:
    """A job that ends by os._exit deletes no claim."""
    monkeypatch.setattr("quorumcache.frameworks.claims.SPENT_CLAIMS_S", 1000)
    job, later = (Entries(SimpleNamespace(_twin=client.namespace(timeout=5)), None) for _ in range(2))
    assert await job.add(b"debounce", b"1", 0.5 if has_expired else 600)
    if not has_expired:
        await client.delete("debounce")
    while await client.exists("debounce"):
        pass
    assert await is_locked(client)
    assert await later.add(b"debounce", b"2", 600)


async def test_the_lock_of_an_earlier_version_stops_a_change_but_no_delete(client: Client) -> None:
    entries = Entries(SimpleNamespace(_twin=client.namespace(timeout=1)), None)
    async with client.namespace("exact").lock(name_for(b"changing ", client._operations.slot("n")), 60):
        with pytest.raises(DeadlineExceeded, match="took 1 s"):
            await entries.change(b"n", lambda value: b"1", 600)
        assert (await entries.delete(b"n"), await client.get("n")) == (False, None)


async def test_the_line_for_a_lock_is_bounded_in_length_and_time(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumcache.frameworks.claims.QUEUED_CALLERS_MAX", 1)
    monkeypatch.setattr("quorumcache.frameworks.plain_changes.TURN_CLAIM_TIMES_MAX", 0.001)
    write = SlowWrite(client)
    await until(lambda: write.grants)
    calls = [write.entries.change(b"n", lambda value: b"refused", 600) for _ in range(2)]
    assert [type(each) for each in await asyncio.gather(*calls, return_exceptions=True)] == [
        DeadlineExceeded,
        QueueFull,
    ]
    write.resume()
    assert await write.call
    assert await write.entries.change(b"n", lambda value: value + b"+1", 600)
    assert await client.get("n") == b"1+1"


def _entries(client: Client) -> Entries:
    """Return the entries of one more process, which waits for a claim for a second."""
    return Entries(SimpleNamespace(_twin=client.namespace(timeout=1)), None)


async def test_the_write_of_a_delete_releases_its_claim(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumcache.frameworks.claims.SPENT_CLAIMS_S", 1000)
    for _ in range(2):
        assert (await _entries(client).delete(b"n"), await is_locked(client)) == (True, True)
        assert await _entries(client).add(b"n", b"1", 600)


async def test_a_delete_after_an_own_write_notices_the_changes_of_others(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumcache.frameworks.claims.SPENT_CLAIMS_S", 1000)
    entries, other = _entries(client), _entries(client)
    for change, has_value in (
        (lambda: client.set("k", b"2"), True),
        (lambda: other.touch(b"k", 600), True),
        (lambda: client.delete("k"), False),
        (lambda: other.delete(b"k"), False),
    ):
        assert await entries.add(b"k", b"1", 600)
        await change()
        assert (await entries.delete(b"k"), await client.get("k")) == (has_value, None)


async def test_a_miss_from_before_the_claim_of_a_delete_does_not_take_it_over(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    deleter, adder, resume = _entries(client), _entries(client), asyncio.Event()
    delete, read_many = deleter.twin.delete, adder._operations.read_many

    async def delete_later(key: bytes) -> None:
        await resume.wait()
        await delete(key)

    async def miss_once(slots: list[bytes]) -> Any:
        monkeypatch.setattr(adder._operations, "read_many", read_many)
        return [Missed(3), *await read_many(slots[1:])]

    monkeypatch.setattr(deleter.twin, "delete", delete_later)
    monkeypatch.setattr(adder._operations, "read_many", miss_once)
    deleting = asyncio.create_task(deleter.delete(b"n"))
    while not await is_locked(client):  # noqa: ASYNC110
        await asyncio.sleep(0.01)
    assert not await adder.add(b"n", b"1", 600)
    results = [await _entries(client).delete(b"n")]
    resume.set()
    assert [*results, await deleting] == [False, True]
