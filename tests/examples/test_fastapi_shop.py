"""Two copies of examples/fastapi-shop share their state through an agent."""

import runpy
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
from httpx import ASGITransport, AsyncClient

from quorumcache.testing import LocalCluster
from tests.support.agents import LocalAgent

SHOP = Path(__file__).parents[2] / "examples/fastapi-shop/shop.py"


async def test_workers_share_the_route_the_limit_and_presence(monkeypatch: pytest.MonkeyPatch) -> None:
    async with LocalCluster(tls=False) as cluster, AsyncExitStack() as stack:
        monkeypatch.setenv("SHOP_AGENT", str((agent := await LocalAgent(cluster).start()).path))
        workers = []
        for app in [runpy.run_path(str(SHOP))["app"] for _ in range(2)]:
            await stack.enter_async_context(app.router.lifespan_context(app))
            workers.append(AsyncClient(transport=ASGITransport(app), base_url="http://shop"))
        assert len({(await each.get("/products/tea")).json()["loaded_at"] for each in workers}) == 1
        assert [(await each.post("/orders")).status_code for each in workers * 3] == [200] * 5 + [429]
        assert [(await each.put(f"/online/{user}")).json() for user, each in enumerate(workers)] == [["0"], ["0", "1"]]
        await agent.stop()
        assert (await workers[0].get("/products/tea")).status_code == 200
        assert (await workers[0].post("/orders")).status_code == 503
