"""A writer's key leaks. A thief changes some keys, and the administrator follows docs/operate/leaked-key.md.

Checker `leaked-key`: each key has the value and the expiry time that it had when the leak began. A key that the thief
changed may be missing until the restore. A plain key that a program writes during `keep-data` has that value.
"""

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final

from quorumcache.client import Client
from quorumcache.core.client.outcome import Found
from quorumcache.core.config import amend
from quorumcache.core.model import header_expires_at
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.ops.restore import revoked_in
from quorumcache.ops.trusted_entries import Trust
from sim.machines.environment import FastKey
from sim.product.checkers.history import History
from sim.product.checkers.pages import check_pages
from sim.product.workloads.groups import COLLECTION_KINDS, Group
from sim.product.world.backups import BackupFile
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Gateways, words
from sim.product.world.programs import until_done
from sim.product.world.stage import Stage

#: The writer `leaked` has the key of that name at first, and this key after the rotation.
_NEW_KEY: Final = "rotated"
#: Namespace -> the value of its key "kept".
_PROGRAM_VALUES: Final[dict[str, Any]] = {"default": b"trusted", "maps": {"a": b"1", "b": b"2"}, "counters": 7}

_BUSY_KEYS: Final = [f"busy{number}" for number in range(16)]


class _Leak:
    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._draw = draw = stage.world.random("workload")
        self._cluster = Cluster(stage)
        self._groups = [Group(stage, f"g{i}", draw.choice(COLLECTION_KINDS), 1, delete=1, read=0) for i in range(5)]
        #: The proof that `keep-data` gets. With none, the administrator skips it and restores the backup afterwards.
        self._proof = draw.choice(("backup", "epoch", ""))
        self._file = BackupFile(self._cluster)
        self._trusted_epoch = 0
        self._expiries_ms: tuple[int, ...] = ()

    async def run(self) -> None:
        stage = self._stage
        cluster = self._cluster
        trusted = await self._work()
        robbed = self._groups[:2]
        await self._rob(robbed)
        cluster.start_faults(0.3)
        if self._proof:
            trust = None if self._proof == "backup" else Trust(self._trusted_epoch)
            writing = stage.spawn(self._in_python("app", self._write_busy_keys))
            await until_done(stage, "keep-data", partial(self._file.keep_data, _NEW_KEY, trust))
            await writing
        await cluster.change(lambda now: amend.revoke_writer(now, amend.earlier_keys(now, "leaked")[0].name))
        # `keep-data` leaves keys that the thief has deleted, or has left in a transaction, to the restore.
        if restores := not self._proof or self._draw.random() < 0.5:
            # This is `restore --trust-writer` with the old key's name.
            distrusted = revoked_in(cluster.signed.configuration).keys() - {FastKey("leaked").public}
            await until_done(stage, "restore", partial(self._file.restore, cluster, _NEW_KEY, distrusted))
        await stage.healed()
        gateways = Gateways(cluster, [_NEW_KEY])
        for group, value, found in zip(self._groups, trusted, await self._read_all(gateways), strict=True):
            is_right = found == value or (not found[0] and group in robbed and not restores)
            stage.report.verdict("leaked-key", "" if is_right else f"{group.history.keys} is {found}, not {value}")
        (planted,) = await History(stage, []).insist(gateways, words("EXISTS", "planted"))
        stage.report.verdict("leaked-key", "a key of the thief has survived" if planted else "")
        found_ms = await self._read_expiries(gateways)
        due_ms = self._expiries_ms
        is_right = found_ms == due_ms and min(due_ms) > 0
        stage.report.verdict("leaked-key", "" if is_right else f"the expiry times {due_ms} are now {found_ms}")
        found = await self._in_python(_NEW_KEY, _read_values)
        for space, value in _PROGRAM_VALUES.items():
            problem = "" if found[space] == value else f"Python finds {found[space]} in {space}"
            stage.report.verdict("leaked-key", problem)
        if self._proof:
            busy = await self._in_python(_NEW_KEY, lambda client: client.get_many(_BUSY_KEYS))
            undone = [key for key in _BUSY_KEYS if busy.get(key) != b"newer"]
            stage.report.verdict("leaked-key", f"the writes of {undone} are undone" if undone else "")
        await check_pages(cluster)

    async def _write_busy_keys(self, client: Client) -> None:
        """Write each key once, at times that spread over those of `keep-data`."""
        for number, key in enumerate(_BUSY_KEYS):
            if await client.get(key) != b"newer":
                await asyncio.sleep(0.002 * number)
                await client.set(key, b"newer")

    async def _work(self) -> list[Any]:
        """Write the data, make a backup, and end the epoch. Return the collections' values."""
        stage = self._stage
        cluster = self._cluster
        gateways = Gateways(cluster, ["leaked"])
        await self._in_python("leaked", _write_values)
        for group in self._groups:
            for size in (20, self._draw.choice((1, 12))):
                await group.history.insist(gateways, group.add(group.history.keys[0], size))
            if self._draw.random() < 0.7:
                await group.history.insist(gateways, group.prolong(group.history.keys[0]))
        await History(stage, []).insist(gateways, words("INCR", "number"), self._groups[0].prolong(b"number"))
        self._expiries_ms = await self._read_expiries(gateways)
        await check_pages(cluster)  # Otherwise a later sweep might write a root that the thief has not changed.
        trusted = await self._read_all(gateways)
        gateways.retire("leaked")
        await until_done(stage, "backup", self._file.save)
        self._trusted_epoch = cluster.signed.configuration.epoch
        await cluster.change(amend.successor_of)
        return trusted

    async def _rob(self, groups: list[Group]) -> None:
        """Let the thief write until the key is rotated. The rotation and other faults may interrupt any write."""
        stage = self._stage
        cluster = self._cluster
        draw = self._draw
        gateways = Gateways(cluster, ["leaked"] * 2)
        history = History(stage, [b"planted", *(x.history.keys[0] for x in groups)])
        has_stopped = False
        history.may_deny = True

        async def steal() -> None:
            while not has_stopped:
                commands = [group.command() for group in groups] + [words("RPUSH", "planted", "item")]
                await history.send(await gateways.pick(), *draw.sample(commands, draw.choice((1, 1, 2, 3))))
                await asyncio.sleep(draw.expovariate(1 / 0.15))

        stage.start_faults(0.15)
        thief = stage.spawn(steal())
        await asyncio.sleep(draw.uniform(0.5, 1.5))
        if (last := stage.world.random("last theft")).random() > 0.5:  # Nobody ends the thief's last transaction.
            has_stopped = True
            await thief
            gateway = await gateways.pick()
            gateway.process.after(
                last.randint(1, 16), last.choice(("Lock", "Commit")), lambda: gateways.retire("leaked")
            )
            await history.send(gateway, *(group.command() for group in groups), words("RPUSH", "planted", "item"))
        await cluster.change(lambda now: amend.rotate_key(now, "leaked", FastKey(_NEW_KEY).public))
        has_stopped = True
        await thief
        gateways.retire("leaked")

    async def _read_all(self, gateways: Gateways) -> list[Any]:
        return [await group.read_all(gateways) for group in self._groups]

    async def _read_expiries(self, gateways: Gateways) -> tuple[int, ...]:
        """Return the expiry times of a string, a loader's value and a map."""

        async def of_map(client: Client) -> int:
            operations = operations_of(client.namespace("maps"))
            found = await operations.read(operations.base_slot("kept"))
            if type(found) is Found:
                return header_expires_at(found.header) // 1000
            operations.check_miss(found, strict=True)
            return 0

        commands = [words("PEXPIRETIME", key) for key in ("number", "loaded")]
        return *await History(self._stage, []).insist(gateways, *commands), await self._in_python("app", of_map)

    async def _in_python(self, writer: str, work: Callable[[Client], Awaitable[Any]]) -> Any:
        async def run() -> Any:
            async with self._cluster.client(writer) as client:
                return await work(client)

        return await until_done(self._stage, "program", run)


async def _write_values(client: Client) -> None:
    await client.set_many({"kept": _PROGRAM_VALUES["default"], **dict.fromkeys(_BUSY_KEYS, b"older")})
    await client.namespace("maps").map_("kept", ttl="1h").set_many(_PROGRAM_VALUES["maps"])
    while not await client.namespace("exact").exists("loaded"):
        await client.namespace("exact").get_or_set("loaded", lambda: b"1", "1h", stale="1h")
        await asyncio.sleep(0.5)
    await client.namespace("counters").counter("kept").add(_PROGRAM_VALUES["counters"])


async def _read_values(client: Client) -> dict[str, Any]:
    return {
        "default": await client.get("kept"),
        "maps": await client.namespace("maps").map_("kept").items(),
        "counters": await client.namespace("counters").counter("kept").value(),
    }


async def run(stage: Stage) -> None:
    """Check that the trusted data stays or comes back with its expiry times, and that nothing of the thief does."""
    await _Leak(stage).run()
