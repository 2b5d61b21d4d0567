"""Does what the commands `backup`, `restore` and `keep-data` do, with the functions that they call."""

from collections.abc import Collection, Sequence
from typing import Final

from quorumcache.ops.backup import back_up
from quorumcache.ops.backup_file import Contents, create_backup, open_backup
from quorumcache.ops.restore import Restorer
from quorumcache.ops.revocation import Keeper
from quorumcache.ops.revocation_plan import Planner
from quorumcache.ops.stored_keys import open_source
from quorumcache.ops.trusted_entries import Trust
from sim.machines.environment import FastKey
from sim.product.world.cluster import DATA_KEYS, Cluster

#: An unfinished write can change a key after a plan was made. The operator then makes another one.
_PLANS_MAX: Final = 3


class BackupFile:
    """A backup of the namespaces `names` of `cluster`, or else of all. Run its commands with `until_done`."""

    def __init__(self, cluster: Cluster, names: Sequence[str] = ()) -> None:
        self._cluster = cluster
        self._names = names or [space.name for space in cluster.signed.configuration.namespaces]
        self._path = cluster.stage.directory() / "backup"

    async def save(self) -> Contents:
        """Write the file, and return what it holds and lacks."""
        signed = self._cluster.signed
        directory = self._path.parent
        with create_backup(self._path) as writer:
            return await back_up(signed, FastKey("app"), self._names, writer, timeout_s=3, directory=directory)

    async def restore(
        self, target: Cluster, writer: str = "app", distrusted: Collection[bytes] = (), *, overwrite: bool = False
    ) -> None:
        """Write the keys of the file into `target`, except the data of `distrusted` writers."""
        with open_backup(self._path) as backup:
            names = list(filter(backup.verify().has_keys, self._names))
            async with target.client(writer) as client:
                results = await Restorer(backup, client, distrusted, DATA_KEYS, overwrite=overwrite).run(names)
        target.stage.report.event(f"the restore is complete: {dict(results)}", "restores")

    async def keep_data(self, writer: str, trust: Trust | None = None) -> None:
        """Let `writer` sign the trusted data of the key "leaked" again. Without `trust`, that is the file's data.

        Half of the runs go through plans, as an operator who changes no choice.
        """
        signed = self._cluster.signed
        key = FastKey(writer)
        spare = self._path.with_name("spare")
        has_plan = self._cluster.stage.world.random("plans").random() < 0.5
        with open_backup(self._path) as backup:
            backup.verify()
            old, trust = FastKey("leaked").public, trust or Trust(backup=backup)
            async with open_source(signed, key, timeout_s=3) as source:
                keeper = Keeper(
                    source,
                    signed,
                    old,
                    trust,
                    key=key,
                    data_keys=None,
                    spare=spare,
                    timeout_s=3,
                    are_writers_stopped=True,
                )
                for _ in range(_PLANS_MAX):
                    rows = Planner(source, old, trust, None).rows(self._names, lambda text: None)
                    plan = [row async for row in rows] if has_plan else None
                    report = await keeper.run(self._names, lambda text: None, plan=plan)
                    if not report.changed:
                        break
        self._cluster.stage.report.event(f"keep-data is complete: {report}", "runs of keep-data")
