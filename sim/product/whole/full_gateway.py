"""Ends some runs with a Redis gateway that has its default settings, and fills the exact namespace.

The gateway has to refuse further keys, evict none, let a worker drain a queue, and take keys again after a deletion.
"""

import asyncio
from itertools import count
from typing import Any, Final

from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Error, Gateways, Words, words
from sim.product.world.stage import HEALING_S_MAX, Stage

_QUOTAS_BYTES: Final = (300_000, 400_000)
#: So many refusals in a row last much longer than a tombstone.
_REFUSALS_MAX: Final = 20
#: So many keys are far more than a quota holds.
_KEYS_MAX: Final = 1000


class FullGateway:
    """Gives the verdict `full-gateway`."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._draw = stage.world.random("full gateway")
        self._cluster = Cluster(stage, "full", quota_bytes=self._draw.choice(_QUOTAS_BYTES))
        self._gateways = Gateways(self._cluster, ["app"])
        self._numbers = count()
        self._stored: dict[str, bytes] = {}

    async def play(self) -> None:
        """Fill the namespace, and check what it holds then."""
        await self._cluster.recovered()
        jobs = [self._draw.randbytes(self._draw.choice((10, 40))) for _ in range(self._draw.randint(24, 40))]
        await self._insist(words("RPUSH", "jobs", *jobs))
        refusal = await self._fill()
        self._expect(refusal.startswith("OOM"), f"the last SET of {len(self._stored)} got {refusal!r}, and not OOM")
        await self._drain(jobs)
        await self._check_stored()
        for key in list(self._stored)[::2]:
            await self._insist(words("DEL", key))
            del self._stored[key]
        await self._insist(words("SET", "again", "1"))
        await self._check_stored()

    async def _drain(self, jobs: list[bytes]) -> None:
        """Pop all jobs, while other keys take the room. A refusal has to pass, and only an error may lose a job."""
        name = self._draw.choice(("LPOP", "RPOP"))
        left = jobs[::-1] if name == "LPOP" else list(jobs)
        errors_count = failures_count = 0
        while (reply := await self._send(words(name, "jobs"))) is not None:
            if isinstance(reply, Error):
                self._stage.report.event(f"{name} gets {reply}", "refusals of a full gateway")
                errors_count += 1
                failures_count += 1
                if failures_count == _REFUSALS_MAX:
                    self._expect(False, f"a full queue stays at {len(left)} jobs: {reply}")
                    return
                await asyncio.sleep(0.5)
                continue
            self._expect(reply in left, f"{name} of a full gateway got {reply!r}, which is no waiting job")
            while left and left.pop() != reply:
                errors_count -= 1
            failures_count = 0
            await self._fill()
        self._expect(len(left) <= errors_count, "a full queue has lost jobs without an error")

    async def _fill(self) -> str:
        """Write keys until the gateway refuses one. Return that reply, or nothing if it never does."""
        for number in self._numbers:
            key, value = f"key{number}", self._draw.randbytes(self._draw.choice((10, 80, 90)))
            if isinstance(reply := await self._send(words("SET", key, value)), Error) or number >= _KEYS_MAX:
                break
            self._stored[key] = value
        return reply if isinstance(reply, Error) else ""

    async def _check_stored(self) -> None:
        found = await self._send(words("MGET", *self._stored))
        lost = [key for (key, value), reply in zip(self._stored.items(), found, strict=True) if reply != value]
        self._expect(not lost, f"a full gateway has lost the confirmed keys {lost}")

    async def _insist(self, command: Words) -> Any:
        """Repeat a command until it succeeds. A tombstone needs room too, for a while. Raises TimeoutError."""
        async with asyncio.timeout(HEALING_S_MAX):
            while isinstance(reply := await self._send(command), Error):
                self._stage.report.event(f"{command[:2]} gets {reply}", "refusals of a full gateway")
                await asyncio.sleep(0.5)
        return reply

    async def _send(self, command: Words) -> Any:
        (reply,) = await (await self._gateways.pick()).call([command])
        return reply

    def _expect(self, is_right: bool, text: str) -> None:
        self._stage.report.verdict("full-gateway", "" if is_right else text)
