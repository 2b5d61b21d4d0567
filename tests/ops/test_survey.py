"""Asking all nodes for their status shows if another node answers at a node's address."""

import pytest

from quorumcache.core.config import amend
from quorumcache.ops.survey import survey
from quorumcache.testing import LocalCluster
from tests.support.cluster import key_of


@pytest.mark.parametrize("tls", [True, False])
async def test_a_wrong_node_at_an_address_is_reported(tls: bool) -> None:
    """`admin apply` uses this to notice that an old node still runs at the address that its replacement needs."""
    async with LocalCluster(tls=tls) as cluster:
        old = cluster.configuration.nodes[1]
        after = amend.replace_node(cluster.configuration, old.name, key_of("new").public)
        reports = await survey(after, timeout_s=10.0)
    assert [report.other for report in reports] == [b"", old.key, b"", b""]
    assert [report.status is None for report in reports] == [False, True, False, False]
