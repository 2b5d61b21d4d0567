"""`status --deep` names the node behind each lie of `quorumcache.testing`, and no other node."""

import asyncio
import json
from pathlib import Path

import pytest

from quorumcache.cli import exit_codes
from quorumcache.core.config import to_toml
from quorumcache.node import peer_watch
from quorumcache.ops import divergence, spot_check
from quorumcache.ops.examination import examine
from quorumcache.testing import LocalCluster
from quorumcache.testing.byzantine import LIES
from tests.support.command_line import run

#: A lie -> the kind of problem that names it.
KINDS = {
    "withholds-values": "lagging",
    "stale": "lies",
    "forged-value": "lies",
    "silent": "mute",
    "corrupted-certificate": "lies",
    "equivocating-grants": "lies",
    "forged-stamp": "lies",
    "slow": "slow",
    "wrong-answers": "mute",
    "lying-floor": "lagging",
    "garbage-frames": "mute",
    "refuses-everything": "mute",
    "lying-listing": "lies",
    "lying-clock": "clock",
}
#: The command has to wait for these nodes.
WAITED_FOR = ("silent", "slow", "wrong-answers", "garbage-frames")


@pytest.mark.parametrize(
    "lie", [pytest.param(x.name, marks=[pytest.mark.thorough] * (x.name in WAITED_FOR)) for x in LIES]
)
async def test_the_liar_is_named(lie: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_watch, "PING_S", 3600)  # The command has to find the lie without the nodes' help.
    for module in (spot_check, divergence):
        monkeypatch.setattr(module, "PAUSE_S", 0.05)
    async with LocalCluster(tls=False, byzantine={1: lie}, shards=4) as cluster:
        client = await cluster.client()
        for value in (b"old", b"new"):
            await client.set("k", value)
        (tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        code, output = await asyncio.to_thread(run, "status", "--deep", "--json", "--cluster", tmp_path)
    told, kind = json.loads(output), KINDS[lie]
    assert ("n1", kind) in [(x["node"], x["kind"]) for x in told["problems"] + told["notes"]]
    assert {x["node"] for x in told["problems"]} == (set() if kind == "slow" else {"n1"})
    assert told["failures_left"] == (kind == "slow")
    assert kind == "slow" or code == (exit_codes.EXIT_PEER if kind == "lies" else exit_codes.EXIT_UNAVAILABLE)


async def test_peers_accuse_a_node_that_lies_only_in_its_grants(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_watch, "PING_S", 0.05)
    async with LocalCluster(tls=False, byzantine={1: "equivocating-grants"}, shards=4) as cluster, asyncio.timeout(60):
        cases = ()
        while not any(x.is_accused for x in cases):
            await asyncio.sleep(0.05)
            cases = (await examine(cluster.configuration, timeout_s=10)).health.cases
    assert [(x.node, x.offences) for x in cases] == [("n1", ["false_grant"])]
