"""Keys that get a distant expiry time once, and that the product then writes again for its own reasons.

These are the rewrites of sweeps, the marks of transactions, the moves of maps and sets, `keep-data`, and a restore.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import count
from typing import Any, Final

from quorumcache.ops.backup import back_up
from quorumcache.ops.backup_file import create_backup, open_backup
from quorumcache.ops.restore import Restorer
from quorumcache.ops.revocation import Keeper, Trust
from quorumcache.ops.stored_keys import open_source
from sim.product.checkers.pages import check_pages
from sim.product.plan import CLOCK_SKEW_US
from sim.product.world.cluster import Cluster
from sim.product.world.environment import FastKey
from sim.product.world.gateways import Error, Gateways, Words, words
from sim.product.world.programs import until_done
from sim.product.world.stage import HEALING_S_MAX, USER_PATIENCE_S, Died, Stage

#: The first word of a key -> a command that changes the key, and keeps its expiry time. Python makes the last two.
_CHANGES: Final = {"number": "INCR", "text": "APPEND", "hash": "HSET", "list": "RPUSH", "map": "HSET", "set": "SADD"}
#: A loader makes these, and keeps them beyond their end. A gateway gives the last one another end.
_LOADED_KEYS: Final = ("number loaded", "text prolonged")
_BUSY_KEYS: Final = (*(f"{kind} busy" for kind in _CHANGES), *_LOADED_KEYS)
#: Nobody changes these, so their first writer's entries are left for `keep-data`.
_IDLE_KEYS: Final = ("number idle", "hash idle", "map idle")
#: Python takes a time to live instead of a time. Clocks and the first messages shift the expiry by less than this.
_SHIFT_MS_MAX: Final = 10 * CLOCK_SKEW_US // 1000


class _Expiries:
    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._draw = stage.world.random("workload")
        self._cluster = Cluster(stage)
        self._gateways = Gateways(self._cluster, ("app", "app", "app", "leaked"))
        self._file = stage.directory() / "backup"
        self._names = [space.name for space in self._cluster.signed.configuration.namespaces]
        self._numbers = count()
        #: The first reply to PEXPIRETIME for each key. It is -1 if the key must never expire.
        self._due_ms: dict[str, int] = {}

    async def run(self) -> None:
        stage = self._stage
        await asyncio.sleep(1)  # The gateways start.
        for key in (*_BUSY_KEYS, *_IDLE_KEYS):
            await self._create(key, None if self._draw.random() < 0.15 else self._draw.randrange(3_600, 86_400))
        self._gateways.retire("leaked")
        stage.start_faults(0.5)
        self._cluster.start_faults()
        await asyncio.gather(*(self._use() for _ in range(3)))
        await stage.healed()
        await check_pages(self._cluster)
        await self._check(self._gateways, "changes and sweeps")
        await until_done(stage, "backup", self._back_up)
        await until_done(stage, "keep-data", self._keep_data)
        await self._check(self._gateways, "keep-data")
        target = Cluster(stage, "second")
        await until_done(stage, "restore", lambda: self._restore(target))
        await self._check(Gateways(target, ["app"]), "a restore")

    async def _create(self, key: str, ttl_s: int | None) -> None:
        if key.startswith(("map", "set")):
            async with self._cluster.client("leaked") as client:
                fields, members = client.namespace("maps").map_(key), client.namespace("sets").set_(key)
                await (fields.set("name", b"value") if key.startswith("map") else members.add("member"))
                began_ms = self._stage.world.now_us // 1000
                await (fields if key.startswith("map") else members).expire(ttl_s)
        elif key == "number loaded":
            began_ms = await self._load(key, ttl_s)
        else:
            changes = [] if key in _LOADED_KEYS else [self._change(key)]
            began_ms = await self._load(key, 5) if key in _LOADED_KEYS else self._stage.world.now_us // 1000
            expire = words("PEXPIREAT", key, began_ms + 1000 * ttl_s) if ttl_s else words("PERSIST", key)
            await (await self._gateways.pick("leaked")).call([*changes, expire])
        found_ms = self._due_ms[key] = await self._expiry_ms(self._gateways, key)
        if abs(found_ms - began_ms - 1000 * ttl_s) > _SHIFT_MS_MAX if ttl_s else found_ms != -1:
            self._stage.report.verdict("expiries", f"{key} got {ttl_s} s at {began_ms} ms, but ends at {found_ms}")

    async def _load(self, key: str, ttl_s: int | None) -> int:
        """Store a loader's value, and return the time of that in milliseconds."""
        async with self._cluster.client("leaked", "exact") as client:
            while True:
                began_ms = self._stage.world.now_us // 1000
                await client.get_or_set(key, lambda: b"1", ttl_s, stale=3_600 if ttl_s else 0)
                await asyncio.sleep(0.5)
                if await client.exists(key):
                    return began_ms

    def _change(self, key: str) -> Words:
        command = _CHANGES[key.partition(" ")[0]]
        items = [f"item-{next(self._numbers):016}" for _ in range(12)]  # Enough for new pages.
        return words(command, key, *{"INCR": [], "APPEND": ["".join(items)]}.get(command, items))

    async def _use(self) -> None:
        async def send(keys: list[str]) -> None:
            gateway, commands = await self._gateways.pick(), [self._change(key) for key in keys]
            self._stage.report.event(f"{gateway.process.name} changes {keys}", "calls")
            with suppress(Died):
                await gateway.call(commands if len(keys) == 1 else [words("MULTI"), *commands, words("EXEC")])
                self._stage.report.result.counts["replies"] += 1

        while self._stage.is_faulty:
            keys = self._draw.sample(_BUSY_KEYS, self._draw.choice((1, 2, 3)))
            await asyncio.wait([self._stage.spawn(send(keys))], timeout=USER_PATIENCE_S)
            await self._stage.think()

    async def _check(self, gateways: Gateways, after: str) -> None:
        for key, due_ms in self._due_ms.items():
            found_ms = await self._expiry_ms(gateways, key)
            problem = f"after {after}, PEXPIRETIME of {key!r} is {found_ms} instead of {due_ms}"
            self._stage.report.verdict("expiries", "" if found_ms == due_ms else problem)

    async def _expiry_ms(self, gateways: Gateways, key: str) -> Any:
        async with asyncio.timeout(HEALING_S_MAX):
            while True:
                with suppress(Died):
                    (reply,) = await (await gateways.pick()).call([words("PEXPIRETIME", key)])
                    if not isinstance(reply, Error):
                        return reply
                await asyncio.sleep(0.5)

    async def _back_up(self) -> None:
        with create_backup(self._file) as writer:
            signed = self._cluster.signed
            await back_up(signed, FastKey("app"), self._names, writer, timeout_s=3, directory=self._file.parent)

    async def _keep_data(self) -> None:
        signed, key, spare = self._cluster.signed, FastKey("app"), self._file.with_name("spare")
        with open_backup(self._file) as backup:
            backup.verify(lambda text: None)
            async with open_source(signed, key, timeout_s=3) as source:
                old, trust = FastKey("leaked").public, Trust(backup=backup)
                keeper = Keeper(source, signed, old, trust, key=key, data_keys=None, spare=spare, timeout_s=3)
                report = await keeper.run(self._names, lambda text: None)
        self._stage.report.event(f"keep-data is complete: {report}", "runs of keep-data")

    async def _restore(self, target: Cluster) -> None:
        with open_backup(self._file) as backup:
            contents = backup.verify(lambda text: None)
            async with target.client() as client:
                names = [name for name in contents.counts if contents.has_keys(name)]
                await Restorer(backup, client, (), None, overwrite=False).run(names)


async def run(stage: Stage) -> None:
    """Check that each key keeps its expiry time to the millisecond."""
    await _Expiries(stage).run()
