"""The holder of a claim stalls, while others take the claim over. These tests run on virtual time."""

from __future__ import annotations

import asyncio
import time
from typing import Any

import pytest

import sim
from quorumcache.frameworks.claims import Claim
from quorumcache.frameworks.django import QuorumCache

STALL_S = 9


@pytest.mark.parametrize("lead_s", [0.09, 0.11])
def test_a_holder_that_has_missed_a_forgotten_tombstone_does_not_replace_another_add(
    monkeypatch: pytest.MonkeyPatch, lead_s: float
) -> None:
    take, wakes_s = Claim.take, []

    async def take_and_stall(claim: Claim, *given: Any) -> bool:
        is_taken = await take(claim, *given)
        if not wakes_s:
            wakes_s.append(time.monotonic() + STALL_S)
            await asyncio.sleep(STALL_S)
        return is_taken

    def rival() -> bool:
        cache = QuorumCache("", {})
        time.sleep(0.3)
        assert (cache.delete("k"), cache.add("k", "first"), cache.delete("k")) == (False, True, True)
        time.sleep(wakes_s[0] - lead_s - time.monotonic())
        return cache.add("k", "rival")

    async def program(cluster: Any) -> list[bool]:
        wakes_s.clear()
        return await asyncio.gather(sim.process(lambda: QuorumCache("", {}).add("k", "stalled")), sim.process(rival))

    monkeypatch.setattr(Claim, "take", take_and_stall)
    assert sorted(sim.check(program, [0], faults=0, round_trip_ms=20)[0]) == [False, True]


def test_the_write_of_a_distant_holder_releases_its_claim(monkeypatch: pytest.MonkeyPatch) -> None:
    """Its claim takes longer than nodes have to keep a tombstone, so its write gets an early stamp."""

    async def program(cluster: Any) -> int:
        assert await sim.process(lambda: QuorumCache("", {}).add("n", 1))
        return await sim.process(lambda: QuorumCache("", {"OPTIONS": {"timeout": 4}}).incr("n"))

    monkeypatch.setattr("quorumcache.frameworks.claims.Claims.delete_spent", lambda *_: asyncio.sleep(1))
    assert sim.check(program, [0], faults=0, round_trip_ms=100)[0] == 2
