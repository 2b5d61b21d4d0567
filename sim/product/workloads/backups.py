"""A backup of collections and bank accounts while they change, and its restore into a second cluster.

Checker `backup`: each key has a value from the time of the backup, and each transaction is whole.
"""

import asyncio
from itertools import count
from typing import Final

from quorumcache.errors import QuorumCacheError
from sim.product.checkers.history import Call, History
from sim.product.checkers.pages import check_pages
from sim.product.workloads.groups import COLLECTION_KINDS, Group
from sim.product.world.backups import BackupFile
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Gateways, words
from sim.product.world.programs import until_done
from sim.product.world.stage import Stage

_ACCOUNTS: Final = [b"account%d" % number for number in range(4)]
_JOURNAL: Final = b"journal"
#: Users make this many calls without a pause after a backup begins, so that keys change while it reads them.
_RUSH_CALLS: Final = 40


class _Backups:
    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._draw = draw = stage.world.random("workload")
        self._cluster = Cluster(stage)
        self._gateways = Gateways(self._cluster)
        self._groups = [
            Group(stage, f"g{i}", draw.choice(COLLECTION_KINDS), 1, add=6, delete=0.3, read=0) for i in range(2)
        ]
        self._bank = History(stage, [*_ACCOUNTS, _JOURNAL])
        self._numbers = count()
        self._file = BackupFile(self._cluster)
        self._began_us = self._ended_us = self._rush_calls = 0

    async def run(self) -> None:
        stage = self._stage
        for group in self._groups:
            await group.history.insist(self._gateways, group.add(group.history.keys[0], 20))
        self._cluster.start_faults(0.4)
        users = asyncio.gather(*map(self._use, [None, None, *self._groups]))
        await asyncio.sleep(self._draw.uniform(0, 0.3 * stage.plan.load_s))
        await until_done(stage, "backup", self._back_up)
        target = Cluster(stage, "second")
        await until_done(stage, "restore", lambda: self._file.restore(target))
        await users
        await stage.healed()
        restored = Gateways(target, ["app"])
        reads = [(group.history, [group.read(group.history.keys[0])]) for group in self._groups]
        reads.append((self._bank, [*(words("GET", key) for key in _ACCOUNTS), words("LRANGE", _JOURNAL, 0, -1)]))
        for history, commands in reads:
            await history.insist(self._gateways, *commands)
            if history.check():
                replies = await History(stage, history.keys).insist(restored, *commands)
                history.check("backup", [Call(commands, self._began_us, self._ended_us, replies)])
        await check_pages(target)

    async def _use(self, group: Group | None) -> None:
        """Change a collection, or else move money between two accounts."""
        stage = self._stage
        draw = self._draw
        while stage.is_faulty:
            gateway = await self._gateways.pick()
            if group is not None:
                call = await group.history.send(gateway, group.command())
            else:
                (payer, payee), amount = draw.sample(_ACCOUNTS, 2), draw.randint(1, 99)
                moves = words("INCRBY", payer, -amount), words("INCRBY", payee, amount)
                note = words("RPUSH", _JOURNAL, f"transfer-{next(self._numbers):012}")
                call = await self._bank.send(gateway, *moves, note, as_script=draw.random() < 0.2)
            if call.replies is None:  # A refusal may take no time at all.
                await asyncio.sleep(0.05)
            end_us = stage.world.now_us + draw.expovariate(1 / stage.plan.think_s) * 1e6
            while stage.world.now_us < end_us and self._rush_calls <= 0:  # noqa: ASYNC110
                await asyncio.sleep(0.01)
            self._rush_calls -= 1

    async def _back_up(self) -> None:
        stage = self._stage
        self._rush_calls = _RUSH_CALLS
        await asyncio.sleep(0.01)
        self._began_us = stage.world.now_us
        stage.report.event("a backup begins")
        if (contents := await self._file.save()).uncut:
            raise QuorumCacheError("transactions may be there in part")
        self._ended_us = stage.world.now_us
        stage.report.event("the backup is complete", "backups")
        stage.report.verdict("backup", f"these keys lack pages: {contents.damaged}" if contents.damaged else "")


async def run(stage: Stage) -> None:
    """Check that each restored key has a value from the time of the backup, and no transaction is there in part."""
    await _Backups(stage).run()
