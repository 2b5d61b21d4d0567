"""A writer's key leaks. A thief changes some keys, and the administrator follows docs/operate/leaked-key.md."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any, Final

from quorumcache.client import Client
from quorumcache.core.config import amend
from quorumcache.ops.backup import back_up
from quorumcache.ops.backup_file import create_backup, open_backup
from quorumcache.ops.restore import Restorer, revoked_in
from quorumcache.ops.revocation import Keeper, Trust
from quorumcache.ops.stored_keys import open_source
from sim.product.checkers.history import History
from sim.product.checkers.pages import check_pages
from sim.product.workloads.collections import COLLECTION_KINDS, Group
from sim.product.world.cluster import Cluster
from sim.product.world.environment import FastKey
from sim.product.world.gateways import Gateways, words
from sim.product.world.programs import until_done
from sim.product.world.stage import Stage

#: The writer `leaked` has the key of that name at first, and this key after the rotation.
_NEW_KEY: Final = "rotated"
#: Namespace -> the value of its key "kept".
_PROGRAM_VALUES: Final[dict[str, Any]] = {"default": b"trusted", "maps": {"a": b"1", "b": b"2"}, "counters": 7}


class _Leak:
    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._draw = draw = stage.world.random("workload")
        self._cluster = Cluster(stage)
        self._groups = [Group(stage, f"g{i}", draw.choice(COLLECTION_KINDS), 1, delete=1, read=0) for i in range(5)]
        #: The proof that `keep-data` gets. With none, the administrator skips it and restores the backup afterwards.
        self._proof = draw.choice(("backup", "epoch", ""))
        self._file = stage.directory() / "backup"
        self._trusted_epoch = 0

    async def run(self) -> None:
        stage, cluster = self._stage, self._cluster
        trusted = await self._work()
        robbed = self._groups[:2]
        await self._rob(robbed)
        stage.start_faults(0.3)
        cluster.start_faults()
        if self._proof:
            await until_done(stage, "keep-data", self._keep_data)
        await cluster.change(lambda now: amend.revoke_writer(now, amend.earlier_keys(now, "leaked")[0].name))
        # `keep-data` leaves keys that the thief has deleted, or has left in a transaction, to the restore.
        if restores := not self._proof or self._draw.random() < 0.5:
            await until_done(stage, "restore", self._restore)
        await stage.healed()
        gateways = Gateways(cluster, [_NEW_KEY])
        for group, value, found in zip(self._groups, trusted, await self._read_all(gateways), strict=True):
            is_right = found == value or (not found and group in robbed and not restores)
            stage.report.verdict("leaked-key", "" if is_right else f"{group.history.keys} is {found}, not {value}")
        (planted,) = await History(stage, []).insist(gateways, words("EXISTS", "planted"))
        stage.report.verdict("leaked-key", "a key of the thief has survived" if planted else "")
        found = await self._in_python(_NEW_KEY, _read_values)
        for space, value in _PROGRAM_VALUES.items():
            problem = "" if found[space] == value else f"Python finds {found[space]} in {space}"
            stage.report.verdict("leaked-key", problem)
        await check_pages(cluster)

    async def _work(self) -> list[Any]:
        """Write the data, make a backup, and end the epoch. Return the collections' values."""
        stage, cluster = self._stage, self._cluster
        gateways = Gateways(cluster, ["leaked"])
        await self._in_python("leaked", _write_values)
        for group in self._groups:
            for size in (20, self._draw.choice((1, 12))):
                await group.history.insist(gateways, group.add(group.history.keys[0], size))
        await check_pages(cluster)  # Otherwise a later sweep might write a root that the thief has not changed.
        trusted = await self._read_all(gateways)
        gateways.retire("leaked")
        await until_done(stage, "backup", self._back_up)
        self._trusted_epoch = cluster.signed.configuration.epoch
        await cluster.change(amend.successor_of)
        return trusted

    async def _rob(self, groups: list[Group]) -> None:
        """Let the thief write until the key is rotated. The rotation and other faults may interrupt any write."""
        stage, cluster, draw = self._stage, self._cluster, self._draw
        gateways = Gateways(cluster, ["leaked"] * 2)
        history, has_stopped = History(stage, [b"planted", *(x.history.keys[0] for x in groups)]), False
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
        return [(await x.history.insist(gateways, x.read(x.history.keys[0])))[0] for x in self._groups]

    async def _in_python(self, writer: str, work: Callable[[Client], Awaitable[Any]]) -> Any:
        async def run() -> Any:
            async with self._cluster.client(writer) as client:
                return await work(client)

        return await until_done(self._stage, "program", run)

    async def _back_up(self) -> None:
        signed = self._cluster.signed
        with create_backup(self._file) as writer:
            names = [space.name for space in signed.configuration.namespaces]
            await back_up(signed, FastKey("app"), names, writer, timeout_s=3, directory=self._file.parent)

    async def _keep_data(self) -> None:
        signed, key, spare = self._cluster.signed, FastKey(_NEW_KEY), self._file.with_name("spare")
        with open_backup(self._file) as backup:
            backup.verify(lambda text: None)
            trust = Trust(backup=backup) if self._proof == "backup" else Trust(self._trusted_epoch)
            async with open_source(signed, key, timeout_s=3) as source:
                old = FastKey("leaked").public
                keeper = Keeper(source, signed, old, trust, key=key, data_keys=None, spare=spare, timeout_s=3)
                report = await keeper.run([space.name for space in signed.configuration.namespaces], lambda text: None)
        self._stage.report.event(f"keep-data by {self._proof} is complete: {report}", "runs of keep-data")

    async def _restore(self) -> None:
        """Do the same as `restore --trust-writer` with the old key's name."""
        distrusted = revoked_in(self._cluster.signed.configuration).keys() - {FastKey("leaked").public}
        with open_backup(self._file) as backup:
            contents = backup.verify(lambda text: None)
            names = [name for name in contents.counts if contents.has_keys(name)]
            async with self._cluster.client(_NEW_KEY) as client:
                results = await Restorer(backup, client, distrusted, None, overwrite=False).run(names)
        self._stage.report.event(f"the restore is complete: {dict(results)}", "restores after a revocation")


async def _write_values(client: Client) -> None:
    await client.set("kept", _PROGRAM_VALUES["default"])
    await client.namespace("maps").map_("kept").set_many(_PROGRAM_VALUES["maps"])
    await client.namespace("counters").counter("kept").add(_PROGRAM_VALUES["counters"])


async def _read_values(client: Client) -> dict[str, Any]:
    return {
        "default": await client.get("kept"),
        "maps": await client.namespace("maps").map_("kept").items(),
        "counters": await client.namespace("counters").counter("kept").value(),
    }


async def run(stage: Stage) -> None:
    """Check that the trusted data stays or comes back, and that nothing of the thief does."""
    await _Leak(stage).run()
