"""examples/two-shops runs as its README says."""

import asyncio
import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from quorumcache import Client
from quorumcache.gateway.http import HttpGateway
from quorumcache.testing import LocalCluster
from tests.client.outbox.test_outbox import held
from tests.support.flushing import drained

EXAMPLE = Path(__file__).parents[2] / "examples/two-shops"


@pytest.mark.thorough
def test_the_example_counts_every_sale(tmp_path: Path) -> None:
    run = EXAMPLE / "run"
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    said = subprocess.check_output([run], cwd=tmp_path, env=environment, text=True)
    assert "Both shops agree" in said
    assert said.count("a revenue of 353") == said.count(". 99 bags are left") == 2
    assert "149 bags are left" in said


@pytest.mark.skipif(shutil.which("node") is None, reason="needs Node.js")
async def test_two_node_tills_sell_and_resolve_their_conflict_once(tmp_path: Path) -> None:
    async with LocalCluster(f=0, tls=False) as cluster:
        await sell_and_resolve(await cluster.client(), tmp_path)


async def sell_and_resolve(client: Client, tmp_path: Path) -> None:
    office = client.namespace("exact")
    await office.set("stock:tea", b"100")
    outbox = client.outbox(tmp_path, keep={"exact": ["stock:"]})
    await outbox.flush(60)
    gateway = HttpGateway(client, host="127.0.0.1", port=0, outbox=outbox)
    await gateway.start()

    async def till(*words: str) -> str:
        environment = os.environ | {"GATEWAY": f"http://127.0.0.1:{gateway.port}"}
        command = "node", EXAMPLE / "till.mjs", *words
        process = await asyncio.create_subprocess_exec(*command, env=environment, stdout=subprocess.PIPE)
        said, _ = await process.communicate()
        assert process.returncode == 0
        return said.decode()

    try:
        with held(tmp_path):
            assert "90 are left.\n" in await asyncio.gather(till("sell", "tea", "4"), till("sell", "tea", "6"))
            await office.set("stock:tea", b"97")
        assert (await drained(outbox, 60)).dead_letters == 1
        said = await asyncio.gather(till("resolve"), till("resolve"))
        assert "Merged a sale of 10 into stock:tea. 87 are left.\n" in said
        assert ((await outbox.flush(60)).dead_letters, await office.get("stock:tea")) == (0, b"87")
    finally:
        await gateway.stop()
