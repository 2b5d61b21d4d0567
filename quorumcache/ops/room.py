"""Says what takes the room that nodes never evict, from the statuses of the nodes."""

from collections.abc import Sequence
from typing import NamedTuple

from quorumcache.core.config import Configuration
from quorumcache.core.room_parts import KINDS, RoomPart
from quorumcache.net.statuses import NodeReport, number_of, record_of, table_of


class RoomUse(NamedTuple):
    """The bytes and the keys of one part on a node."""

    part: RoomPart
    size: int
    keys_count: int


def never_evicted(configuration: Configuration, reports: Sequence[NodeReport]) -> list[RoomUse]:
    """Return the parts that take any room, the largest first.

    Each number is the highest one after those of f nodes, which may lie.
    """
    tables = [table_of(report.status or {}, "never_evicted") for report in reports]
    uses = []
    for part in (RoomPart(space.name, kind) for space in configuration.namespaces for kind in KINDS):
        records = [record_of(table, str(part)) for table in tables]
        sizes = sorted((number_of(record, "bytes_used") for record in records), reverse=True)
        counts = sorted((number_of(record, "keys") for record in records), reverse=True)
        if (size := int(sizes[configuration.f])) > 0:
            uses.append(RoomUse(part, size, int(counts[configuration.f])))
    return sorted(uses, key=lambda use: -use.size)
