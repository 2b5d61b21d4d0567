"""`status --deep` names the exact keys that nobody can write, and no others."""

import asyncio
import json
from pathlib import Path

import pytest
from msgspec.structs import replace

from quorumcache.cli import exit_codes
from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo, to_toml
from quorumcache.core.model import slot_of
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.ops import divergence, spot_check
from quorumcache.ops.blocked_keys import judge
from quorumcache.testing import LocalCluster
from quorumcache.wire.keys import verify
from tests.support.batches import Draft
from tests.support.cluster import START_US, configuration_of, slot
from tests.support.command_line import run

FOUR = configuration_of()
ENTRY = Draft(FOUR).put("k", expires_at_us=START_US + 10).entry()
ANSWERS = {
    "h": m.FullAnswer(ENTRY, 0),  # holds the entry
    "r": m.FullAnswer(None, START_US),  # refuses it
    "b": m.FullAnswer(None, START_US - 1),  # is only behind
    "f": m.FullAnswer(replace(ENTRY, salted=ENTRY.salted + b"!"), 0),  # forges it
}


@pytest.mark.parametrize(
    ("nodes", "doubting", "failures_left"),
    [
        ("hhhb", (), None),
        ("frrr", (), None),
        ("hhhr", (), 0),
        ("hrrr", (), 0),
        ("hhbr", (), 0),
        ("hrrr", (3,), -1),
        ("hhrr", (), -1),
        ("hrr", (), -1),
        ("hhfr", (), -1),
    ],
)
def test_a_key_is_blocked_without_a_quorum_for_its_entry_or_for_nothing(
    nodes: str, doubting: tuple[int, ...], failures_left: int | None
) -> None:
    known = (FOUR, Verifier(verify, [FOUR]), slot("k"), {i: ANSWERS[x] for i, x in enumerate(nodes)}, doubting)
    found = judge(*known, START_US)
    assert (found and found.failures_left) == failures_left
    assert judge(*known, START_US + 10) is None, "an expired entry blocks nothing"


async def test_status_names_a_key_that_two_nodes_lost(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for module in (spot_check, divergence):
        monkeypatch.setattr(module, "PAUSE_S", 0.05)
    key = b"[red]\x1b\xff"
    lost = slot_of(b"exact", key)
    async with LocalCluster(tls=False, namespaces=[NamespaceInfo("exact", "exact")], shards=2) as cluster:
        client = await cluster.client(namespace="exact")
        await client.set_many({key: b"v", b"well": b"v"})
        async with asyncio.timeout(60):
            while not all(lost in cluster.node(node).node.slots.current for node in range(4)):  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        for node in (2, 3):
            cluster.node(node).node.slots.drop(lost)
        (tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        code, output = await asyncio.to_thread(run, "status", "--deep", "--cluster", tmp_path)
        told = json.loads((await asyncio.to_thread(run, "status", "--deep", "--json", "--cluster", tmp_path))[1])
    assert code == exit_codes.EXIT_UNAVAILABLE
    assert "Key exact/[red]" in output
    assert "\x1b" not in output
    assert "is blocked: nobody can write it. It is on n0, n1, and not on n2, n3." in output
    assert [(x["key_hex"], x["is_blocked"]) for x in told["disputed"]["keys"]] == [(key.hex(), True)]
    assert told["disputed"]["is_complete"]
