"""Kills real nodes with SIGKILL while clients write, and checks the clients' history."""

import asyncio
import random
from collections import Counter
from dataclasses import dataclass, field
from typing import Final

from quorumcache import Client
from quorumcache.core.config import NamespaceInfo
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.ops.divergence import diverging
from quorumcache.testing import LocalCluster

_OP_TIME_S: Final = 1.0
_MAX_SKEW_S: Final = 0.1
#: How long nodes remember a deleted key. Outages last up to twice as long.
_KEPT_S: Final = 3 * _OP_TIME_S + 4 * _MAX_SKEW_S
#: After the faults, nodes have this long to repair each other. Anti-entropy puts off a shard that is being written.
_REPAIR_S_MAX: Final = 60.0
_RECONNECT_S_MAX: Final = 10.0
_WRITERS: Final = 4
_KEYS_EACH: Final = 25
_TRIES: Final = 5


@dataclass
class Findings:
    """The result of one run."""

    counts: Counter[str] = field(default_factory=Counter)
    violations: list[str] = field(default_factory=list)


class Writer:
    """A client that writes its own exact keys, and increments a counter that all clients share."""

    def __init__(self, client: Client, name: str, draw: random.Random, findings: Findings) -> None:
        self.exact = client.namespace("exact")
        #: For each key: the last acknowledged value, and the later ones whose outcome is unknown. None means deleted.
        self.possible: dict[str, set[bytes | None]] = {f"{name}:{number}": {None} for number in range(_KEYS_EACH)}
        self.totals: list[int] = []
        self.unknown_increments = 0
        self._draw = draw
        self._findings = findings

    async def work(self, stop: asyncio.Event) -> None:
        while not stop.is_set():
            key, what = self._draw.choice(list(self.possible)), self._draw.choice(("set", "delete", "get", "incr"))
            try:
                await self._do(what, key)
                self._findings.counts["acknowledged operations"] += 1
            except OutcomeUnknown:
                self.unknown_increments += what == "incr"
                self._findings.counts["unknown outcomes"] += 1
            except Unavailable:
                self._findings.counts["refused operations"] += 1
            await asyncio.sleep(self._draw.random() / 10)

    async def _do(self, what: str, key: str) -> None:
        if what == "incr":
            self.totals.append(await self.exact.incr("counter"))
        elif what == "get":
            # While nodes are down, a miss is allowed. An old value never is.
            if (value := await self.exact.get(key)) is not None:
                self.check(key, value)
        else:
            value = self._draw.randbytes(8) if what == "set" else None
            self.possible[key].add(value)
            await (self.exact.delete(key) if value is None else self.exact.set(key, value))
            self.possible[key] = {value}

    def check(self, key: str, value: bytes | None) -> None:
        if value not in self.possible[key]:
            self._findings.violations.append(f"{key} is {value!r}, and not one of {self.possible[key]}")

    async def audit(self) -> None:
        """Read each key, and write it again."""
        for key in self.possible:
            self.check(key, await self.exact.get(key))
            for attempt in range(1, _TRIES + 1):
                try:
                    await self.exact.set(key, b"end")
                    break
                except (OutcomeUnknown, Unavailable) as problem:
                    if attempt == _TRIES:
                        self._findings.violations.append(f"{key} cannot be written: {problem}")


async def run(seed: int, seconds: float) -> Findings:
    """Kill one node or all of them, again and again. `seed` decides the choices, but not the machine's timing."""
    draw, findings, stop = random.Random(seed), Findings(), asyncio.Event()
    options = {"storage": "sqlite", "op_time": _OP_TIME_S, "max_skew": _MAX_SKEW_S, "shards": 4}
    async with LocalCluster(processes=True, namespaces=[NamespaceInfo("exact", "exact")], **options) as cluster:
        writers = [
            Writer(await cluster.client(), f"w{number}", random.Random(f"{seed} {number}"), findings)
            for number in range(_WRITERS)
        ]
        async with asyncio.TaskGroup() as tasks:
            for writer in writers:
                tasks.create_task(writer.work(stop))
            await _kill_nodes(cluster, draw, seconds, findings)
            stop.set()
        await _await_repair(cluster, findings)
        await _await_sessions(writers, findings)
        await cluster.kill(draw.randrange(4))
        await asyncio.gather(*(writer.audit() for writer in writers))
        _check_counter(writers, await writers[0].exact.incr("counter") - 1, findings)
    return findings


async def _kill_nodes(cluster: LocalCluster, draw: random.Random, seconds: float, findings: Findings) -> None:
    loop = asyncio.get_running_loop()
    end_s = loop.time() + seconds
    while loop.time() < end_s:
        await asyncio.sleep(draw.uniform(0.5, 2 * _KEPT_S))
        nodes = draw.sample(range(4), draw.choice((1, 1, 1, 4)))
        await asyncio.gather(*map(cluster.kill, nodes))
        findings.counts["killed nodes"] += len(nodes)
        await asyncio.sleep(draw.uniform(0, 2 * _KEPT_S))
        await asyncio.gather(*map(cluster.restart, nodes))


async def _await_repair(cluster: LocalCluster, findings: Findings) -> None:
    loop = asyncio.get_running_loop()
    start_s = loop.time()
    while not (found := await diverging(cluster.configuration, timeout_s=5)).all_agree:
        if loop.time() > start_s + _REPAIR_S_MAX:
            findings.violations.append(f"the nodes still differ {_REPAIR_S_MAX:g} s after the last fault: {found}")
            break
        await asyncio.sleep(1)
    findings.counts["seconds of repair"] += round(loop.time() - start_s)


async def _await_sessions(writers: list[Writer], findings: Findings) -> None:
    """Wait for the clients' next dial. Until then a restarted node counts as down, and one more kill would exceed f."""
    loop = asyncio.get_running_loop()
    end_s = loop.time() + _RECONNECT_S_MAX
    while absent := [writer.exact.unreachable for writer in writers if writer.exact.unreachable]:
        if loop.time() > end_s:
            findings.violations.append(f"clients lack nodes {_RECONNECT_S_MAX:g} s after the repair: {absent}")
            break
        findings.counts["waits for a session"] += 1
        await asyncio.sleep(0.1)


def _check_counter(writers: list[Writer], total: int, findings: Findings) -> None:
    totals = [each for writer in writers for each in writer.totals]
    unknown = sum(writer.unknown_increments for writer in writers)
    if len(set(totals)) < len(totals):
        findings.violations.append("two increments returned the same total")
    if not len(totals) <= total <= len(totals) + unknown:
        findings.violations.append(f"the counter is {total}, after {len(totals)} increments and {unknown} unknown ones")
