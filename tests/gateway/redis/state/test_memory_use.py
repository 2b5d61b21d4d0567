"""The memory in `INFO` is that of one copy of all entries."""

import pytest

from quorumcache.core.config import Configuration
from quorumcache.gateway.redis.state import census
from quorumcache.net.statuses import NodeReport
from tests.support.cluster import configuration_of


@pytest.mark.parametrize(("nodes", "shards"), [(4, 8), (5, 3), (8, 1), (12, 5)])
async def test_uneven_shares_and_a_liar_do_not_change_the_used_memory(
    monkeypatch: pytest.MonkeyPatch, nodes: int, shards: int
) -> None:
    async def survey(configuration: Configuration, *, timeout_s: float) -> list[NodeReport]:
        groups = configuration.shard_groups
        used = [sum(1000 for group in groups if node in group.members) for node in range(nodes)]
        used[groups[0].members[0]] = 10**9
        return [NodeReport(x, {"bytes_used": used[x.index], "bytes_max": 10_000}) for x in configuration.nodes]

    monkeypatch.setattr(census, "survey", survey)
    memory = await census.measure_memory(configuration_of(nodes=nodes, shards=shards))
    assert memory.used_bytes == 1000 * shards
