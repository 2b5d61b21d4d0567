"""§4, write 2d: One node's denial does not make a write use up its promises while another node is late."""

import asyncio

import pytest

from quorumcache.core.node.handlers import admission
from quorumcache.testing import LocalCluster


async def test_an_add_outlasts_a_denying_and_a_late_node(monkeypatch: pytest.MonkeyPatch) -> None:
    async with LocalCluster(tls=False, op_time=5.0, max_skew=1.0) as cluster:
        counter = (await cluster.client()).counter("visits")
        await counter.add()
        monkeypatch.setattr(admission, "denial", lambda node, *_: "an older version" * (node.index == 3))
        late = asyncio.ensure_future(asyncio.sleep(3))
        monkeypatch.setattr(cluster.node(2), "stored", lambda *_: late.done() or asyncio.shield(late))
        await counter.add()
        assert await counter.value() == 2
