"""Nodes and clients catch a liar on real sockets, and the operator learns its name."""

import asyncio
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from quorumcache.client import Client
from quorumcache.core import testimony as t
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.dashboard.figures import client_figures
from quorumcache.driver.runtime import engine, reporter
from quorumcache.errors import Misuse
from quorumcache.net.dialing.peers import open_http
from quorumcache.net.testimonies import TESTIMONIES_PATH, post_testimony
from quorumcache.node import peer_checks, peer_watch
from quorumcache.ops.examination import Examination, examine
from quorumcache.testing import LocalCluster
from tests.support.changing_cluster import Load, live


@pytest.fixture(autouse=True)
def _hurry(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_watch, "PING_S", 0.1)
    monkeypatch.setattr(engine, "CLEAN_S", 0.1)


async def _until(cluster: LocalCluster, client: Client, is_there: Callable[[Examination], object]) -> Examination:
    async with asyncio.timeout(60):
        for round_ in range(1000):
            await client.set("k", b"%d" % round_)
            for _ in range(4):
                await client.get("k")
            await asyncio.sleep(0.3)
            if is_there(found := await examine(cluster.configuration, timeout_s=10)):
                break
    return found


@pytest.mark.attack
async def test_a_forger_is_accused_and_logged(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(reporter, "TESTIFY_US", 500_000)

    def is_known(found: Examination) -> bool:
        is_logged = found.reports[0].status["accused"]
        return is_logged and any(x.is_accused and x.by_writers for x in found.health.cases)

    async with LocalCluster(byzantine={2: "forged-value"}) as cluster, await cluster.client() as client:
        found = await _until(cluster, client, is_known)
    assert [(x.node, x.kind) for x in found.health.problems] == [("n2", "accused")]
    assert [x.offences for x in found.health.cases] == [[t.FORGED_ENTRY]]
    assert {x.peer for x in caplog.records if getattr(x, "event", "") == "peer_accused"} == {"n2"}
    figures = client_figures(found)
    assert figures.counts["operations"] == figures.counts["found"] + figures.counts["written"] > 0
    assert (figures.processes_count, list(figures.namespaces)) == (1, ["default"])


@pytest.mark.attack
async def test_writers_and_junk_accuse_nobody() -> None:
    async with LocalCluster(writers=("a", "b"), tls=False) as cluster, open_http() as http:
        four, now_us = cluster.configuration, time.time_ns() // 1000
        for key in cluster.writers.values():
            claim = t.Testimony(key.public, 0, now_us, [t.Accusation(four.nodes[1].key, t.FALSE_READ, now_us, 9)])
            await post_testimony(http, four, four.nodes, t.sign_testimony(four, claim, key.sign), 10)
        for junk in ("", "A", "é", "A" * 8000):
            url = f"http://{four.nodes[0].address}{TESTIMONIES_PATH}"
            async with http.post(url, headers={"Testimony": junk}) as response:
                assert response.status == 400
        health = (await examine(four, timeout_s=10)).health
        assert (health.failures_left, [x.by_writers for x in health.cases]) == (1, [["a", "b"]])
        assert (await examine(four, timeout_s=10, trusted_writers=["a"])).health.failures_left == 0
        with pytest.raises(Misuse, match="no writer of this name"):
            await examine(four, timeout_s=10, trusted_writers=["c"])


async def test_a_closing_client_reports_the_lies_that_it_has_caught(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_checks.PeerChecks, "round", lambda _self: None)  # Or the peers catch the liar too.
    async with LocalCluster(byzantine={0: "equivocating-grants"}, tls=False) as cluster:
        async with await cluster.client() as client:
            while not client.counts["lies_rejected"]:
                await client.set("k", b"v")
        [case] = (await examine(cluster.configuration, timeout_s=10)).health.cases
    assert (case.node, case.by_writers, case.offences) == ("n0", ["default"], [t.INVALID_REPLY])


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("behaviour", "kind"),
    [
        ("stale", "accused"),
        ("lying-clock", "clock"),
        ("silent", "mute"),
        ("garbage-frames", "mute"),
        ("refuses-everything", "mute"),
    ],
)
async def test_a_faulty_node_counts_as_failed_even_if_its_status_looks_healthy(behaviour: str, kind: str) -> None:
    async with LocalCluster(byzantine={2: behaviour}, tls=False) as cluster, await cluster.client() as client:
        found = await _until(cluster, client, lambda found: found.health.problems)
    assert [(x.node, x.kind) for x in found.health.problems] == [("n2", kind)]


@pytest.mark.slow
@pytest.mark.real_time
async def test_load_a_restart_and_an_epoch_make_no_node_look_bad(tmp_path: Path) -> None:
    kinds = (("default", "register", "quorum"), ("exact", "exact", "quorum"), ("fast", "register", "primary"))
    spaces = [NamespaceInfo(*kind, readers=("alice",)) for kind in (*kinds, ("maps", "map", "quorum"))]
    async with (
        live(tmp_path, namespaces=tuple(spaces), is_new=True) as cluster,
        Client(cluster.signed, key=cluster.founded.writers["alice"]) as client,
    ):
        for name, _, _ in kinds:
            await client.within(name).set_many({f"quiet {i}": b"v" for i in range(5)})
        await client.map_("m").set("a", b"v")
        async with Load(client, client, pause_s=0.01):
            await asyncio.sleep(3)
            node = cluster.members()[0]
            await node.stop()
            await cluster.start(next(key for key in cluster.founded.nodes if key.public == node.info.key))
            await cluster.refilled()
            await cluster.change(amend.retire_writer(cluster.configuration, "bob"))
            await asyncio.sleep(3)
        async with asyncio.timeout(60):
            while True:
                found = await examine(cluster.configuration, timeout_s=10)
                assert not found.health.cases
                if not found.health.problems:
                    break
                await asyncio.sleep(0.5)
        assert not client.counts["lies_rejected"]
