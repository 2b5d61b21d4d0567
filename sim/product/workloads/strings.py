"""Strings that outgrow a record, change in parts, expire and are copied. Some calls are MULTI or scripts."""

from __future__ import annotations

import asyncio
from typing import Final

from quorumcache.redis_store.structures import long_string
from sim.product.checkers.pages import check_pages
from sim.product.workloads.collections import Group
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Gateways, Words, words
from sim.product.world.stage import Stage

_TINY_PAGE_BYTES: Final = 32
_SHORT_BYTES_MAX: Final = 64
_START_MAX: Final = 6 * _TINY_PAGE_BYTES


class _Strings(Group):
    """Keys with strings. Each write has a text of its own, so that a read shows which writes it has seen."""

    def add(self, key: bytes, size: int) -> Words:
        """Return a command that writes about `size` times 8 bytes."""
        draw, text = self._draw, f"<{next(self._numbers):06}>" * size
        return draw.choice(
            (
                words("SET", key, text),
                words("APPEND", key, text[: 2 * _TINY_PAGE_BYTES]),
                words("SETRANGE", key, draw.randrange(_START_MAX), text),
                words("SETRANGE", key, draw.randrange(_START_MAX), text[:8]),
                words("SETBIT", key, draw.randrange(8 * _START_MAX), draw.randrange(2)),
            )
        )

    def read(self, key: bytes) -> Words:
        """Return the command that reads the whole string."""
        return words("GET", key)

    def command(self) -> Words:
        """Return any command."""
        command, draw = super().command(), self._draw
        if command[0] == b"GET" and draw.random() < 0.3:
            return words("GETRANGE", command[1], start := draw.randrange(_START_MAX), start + _TINY_PAGE_BYTES)
        return command


async def run(stage: Stage) -> None:
    """Check that the replies are linearizable, and that exactly the needed pages stay."""
    draw = stage.world.random("workload")
    stage.patches.set(long_string, "STRING_PAGE_BYTES", _TINY_PAGE_BYTES)
    stage.patches.set(long_string, "SHORT_BYTES_MAX", _SHORT_BYTES_MAX)
    stage.patches.set(long_string, "PATCHES_BYTES_MAX", draw.choice((1, 40, 120)))
    cluster = Cluster(stage)
    gateways = Gateways(cluster)
    weights = {"add": 6, "remove": 0, "read": 4, "delete": 0.5, "move": 1}
    groups = [
        _Strings(stage, f"g{i}", "string", draw.choice((1, 1, 2)), expire=draw.choice((0, 2)), **weights)
        for i in range(3)
    ]
    stage.start_faults()
    cluster.start_faults()
    await asyncio.gather(*(group.use(gateways) for group in groups for _ in range(draw.choice((2, 3)))))
    await stage.healed()
    await asyncio.gather(*(group.finish(gateways) for group in groups))
    await check_pages(cluster)
    for group in groups:
        await group.history.insist(gateways, *map(group.read, group.history.keys))
        group.history.check()
