"""A node that was away is complete again within seconds. Until then, `status --deep` names it."""

import asyncio
import json
from pathlib import Path

from typer.testing import CliRunner

from quorumcache.cli.app import app
from quorumcache.core.config import NamespaceInfo, to_toml
from quorumcache.testing import LocalCluster
from tests.e2e.settled import all_agree

SPACES = [NamespaceInfo("sets", "set")]


async def test_a_node_that_was_away_is_complete_again() -> None:
    async with LocalCluster(processes=True, storage="sqlite", namespaces=SPACES, shards=16, tls=False) as cluster:
        async with await cluster.client() as client:
            await client.set_many({f"k{i}": b"old" for i in range(200)})
            await cluster.kill(3)
            await client.set_many({f"k{i}": b"new" for i in range(300)})
            await client.set_("s").add("a", "b")
        # The client is closed, so it cannot send the missing writes to the node.
        await cluster.restart(3)
        await all_agree(cluster)
        # The node was killed before its first recovery ended. It recovers some entries, and gets the rest by comparing
        # shards. Cross-checks by its peers may add one entry a second, which neither counter includes.
        status = await cluster.status(3)
        assert status["repaired"] + status["recovered"] >= 200
        # Another node is killed, so the answers of node 3 are needed.
        await cluster.kill(0)
        async with await cluster.client() as client:
            assert await client.get_many([f"k{i}" for i in range(300)]) == {f"k{i}": b"new" for i in range(300)}
            assert await client.set_("s").members() == {"a", "b"}


async def test_status_deep_names_the_node_that_differs(tmp_path: Path) -> None:
    async with LocalCluster(namespaces=SPACES, shards=16, tls=False) as cluster, await cluster.client() as client:
        await client.set("k", b"v")
        await client.set("l", b"w")
        file = tmp_path / "cluster.toml"
        file.write_text(to_toml(cluster.signed))
        slots = cluster.node(2).node.slots
        # This is like an eviction. The node does not take the entry back, so it goes on differing.
        slots.drop(next(iter(slots.current)))
        arguments = ["status", "--deep", "--cluster", str(file)]
        result = await asyncio.to_thread(CliRunner().invoke, app, arguments)
        assert result.exit_code == 3
        assert "n2 differs in 1 of its shards" in result.output
        told = json.loads((await asyncio.to_thread(CliRunner().invoke, app, [*arguments, "--json"])).output)
        assert list(told["divergence"]["odd"]) == ["n2"]
        await client.delete_many(["k", "l"])
        result = await asyncio.to_thread(CliRunner().invoke, app, arguments)
        assert "All nodes agree" in result.output
        assert result.exit_code == 0
