"""The source of an import, the cluster, and which database goes where."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from typing import Final

from quorumcache.errors import Misuse, QuorumCacheError
from quorumcache.ops.transfer.redis_cluster import RedisCluster
from quorumcache.ops.transfer.report import TransferReport
from quorumcache.ops.transfer.server import Server

#: Keys keep their expiry times. So a larger difference between the clocks would change how long they live.
_CLOCKS_APART_MS_MAX: Final = 5000
#: A gateway's databases have up to three digits.
_GATEWAY_DATABASES: Final = 1000


@dataclass(frozen=True)
class DatabaseSelection:
    """Which databases are copied."""

    #: The cluster's databases.
    available: Collection[int]
    #: Database of the source -> database of the cluster. If empty, each database keeps its number.
    chosen: Mapping[int, int]
    has_functions: bool = True

    def __post_init__(self) -> None:
        if lacking := set(self.chosen.values()).difference(self.available):
            raise Misuse(f"the cluster has no database {min(lacking)}. Choose another: --select FROM=TO")
        if len(set(self.chosen.values())) < len(self.chosen):
            raise Misuse("--select: two databases go to the same one. Import them one after the other")

    @property
    def all(self) -> list[int]:
        """The source's numbers of all selected databases, also of the empty ones."""
        return sorted(self.chosen or self.available)

    def target_of(self, database: int) -> int:
        return self.chosen.get(database, database)

    async def key_counts(self, source: Server) -> dict[int, int]:
        """Return the number of keys in the selected databases. Empty ones may be left out. Raises Misuse."""
        counts = await _gateway_key_counts(source) if source.is_gateway else await source.key_counts()
        if self.chosen:
            return {database: counts.get(database, 0) for database in self.chosen}
        if lacking := set(counts).difference(self.available):
            raise Misuse(
                f"{source.name} has keys in database {min(lacking)}, which the cluster lacks. Name the databases to "
                f"copy, as in --select 0,{min(lacking)}=1"
            )
        return counts


@dataclass(frozen=True)
class Pair:
    """Both sides of an import."""

    source: Server
    target: Server
    selection: DatabaseSelection
    report: TransferReport

    def __post_init__(self) -> None:
        if (apart_ms := abs(self.source.now_ms - self.target.now_ms)) > _CLOCKS_APART_MS_MAX:
            raise Misuse(
                f"the clocks of {self.source.name} and of the cluster are {apart_ms // 1000:,} s apart, so keys would "
                "expire too early or too late. Set the clocks"
            )

    @property
    def now_ms(self) -> int:
        """The later of both clocks. A key that expires until then may be missing on either side."""
        return max(self.source.now_ms, self.target.now_ms)


async def check_source(source: Server) -> None:
    """Raise an error unless the server has all keys of its data set, and can be read."""
    if isinstance(source, RedisCluster):
        await source.check_slots()
        for part in source.parts:
            await check_source(part)
        return
    facts = await source.info()
    name = source.name
    if facts.get("role") == "slave" and facts.get("master_link_status") != "up":
        raise QuorumCacheError(f"{name} is a replica that has lost its primary, so its keys may be old")
    if int(facts.get("redis_version", "7").partition(".")[0]) < 7:
        raise Misuse(
            f"{name} is Redis {facts['redis_version']}, and import reads version 7 or later. Import a file from "
            "redis-cli --rdb FILE, or attach a later Redis as a replica and import from there"
        )


async def _gateway_key_counts(gateway: Server) -> dict[int, int]:
    """Count the keys of another cluster. Its INFO has only estimates."""
    numbers = [number for number in range(_GATEWAY_DATABASES) if await gateway.has_database(number)]
    return {number: count for number in numbers if (count := await gateway.one(number, "DBSIZE"))}
