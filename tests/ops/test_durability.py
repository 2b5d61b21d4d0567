"""The verdict says which events the data survives, and that data was lost if more than f nodes lacked it at once."""

import asyncio
import json
import shutil
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from quorumcache.core.config import to_toml
from quorumcache.files.founding import found_cluster
from quorumcache.files.sealrecord import SealRecord
from quorumcache.node import RunningNode
from quorumcache.ops.durability import LOSS_RECENT_US, loss_of, survival_of
from quorumcache.ops.examination import examine
from quorumcache.ops.health import judge
from quorumcache.ops.survey import NodeReport
from quorumcache.storage import SqliteStorage, directory
from quorumcache.storage.interface import EmptyStart
from quorumcache.testing import LocalCluster
from tests.support.command_line import run

FOUR = found_cluster().configuration
SECOND_US = 1_000_000
STORAGES = {
    "m": {"storage": "memory"},
    "r": {"storage": "sqlite", "durability": "process", "storage_knows_boot": False},
    "c": {"storage": "sqlite", "durability": "process"},
    "p": {"storage": "sqlite", "durability": "power"},
    "-": None,
}


def _reports(*statuses: dict[str, Any] | None) -> list[NodeReport]:
    well = {"configuration": FOUR.digest.hex()}
    return [NodeReport(node, said and well | said) for node, said in zip(FOUR.nodes, statuses, strict=True)]


def _empty(*spans_s: tuple[float, float] | None, now_us: int = 0) -> list[NodeReport]:
    starts = [x and {"started_us": int(x[0] * SECOND_US), "recovered_us": int(x[1] * SECOND_US)} for x in spans_s]
    return _reports(*({"empty_start": start, "clock_us": now_us} for start in starts))


@pytest.mark.parametrize(
    ("nodes", "event", "weak"),
    [
        ("pppp", "power cut", ""),
        ("pppm", "power cut", ""),
        ("ppp-", "power cut", ""),
        ("ppcm", "crash", "n2 n3"),
        ("rrpp", "restart", "n0 n1"),
        ("mmcp", "nothing", "n0 n1"),
        ("mm--", "nothing", "n0 n1"),
        ("pp--", None, ""),
    ],
)
def test_data_survives_an_event_that_empties_at_most_f_nodes(nodes: str, event: str | None, weak: str) -> None:
    found = survival_of(FOUR, _reports(*map(STORAGES.get, nodes)))
    assert (found and (found.event, " ".join(found.weak))) == (event and (event, weak))
    assert found is None or ", ".join(found.weak) in found.summary


@pytest.mark.parametrize(
    ("spans_s", "before_s"),
    [
        (((10, 30), (11, 31), (12, 32), (13, 33)), 12),
        (((10, 30), (20, 40), None, None), 10),
        (((10, 30), (31, 50), (51, 70), (71, 0)), None),  # One by one.
        (((10, 30), (29.5, 50), None, None), None),  # Within max_skew.
        (((10, 0), None, None, None), None),
        (((10, 0), (500, 520), None, None), 10),  # The first one never got its entries back.
        (((10, 0), (11, 0), (12, 0), (9000, 9020)), 12),  # A later restart loses nothing more.
    ],
)
def test_data_is_lost_if_more_than_f_nodes_lack_it_at_once(spans_s: Any, before_s: int | None) -> None:
    loss = loss_of(FOUR, _empty(*spans_s), 0)
    assert (loss and loss.time_us) == (before_s and before_s * SECOND_US)


def test_empty_nodes_of_different_groups_lose_nothing() -> None:
    eight = found_cluster(nodes=8, zones=4).configuration
    empty = {"empty_start": {"started_us": 1}}
    assert not loss_of(eight, [NodeReport(x, empty if x.zone == eight.nodes[0].zone else {}) for x in eight.nodes], 0)


@pytest.mark.parametrize("junk", [None, "x", [1], -5, 9e17, float("nan"), True, 10**400])
def test_any_empty_start_in_a_status_is_harmless(junk: object) -> None:
    said = {"empty_start": dict.fromkeys(("started_us", "recovered_us", "gave_up"), junk), "storage": junk}
    health = judge(FOUR, _reports(said, said, {"empty_start": junk}, said))
    assert health.works
    assert health.loss is None or health.loss.summary


def test_a_loss_leaves_the_verdict_after_a_day() -> None:
    recent, old = (judge(FOUR, _empty(*[(1, 20)] * 4, now_us=now)) for now in (SECOND_US, 2 * LOSS_RECENT_US))
    assert recent.verdict == "It works, but it has lost data. It survives 1 more failure."
    assert old.verdict == "It works. It survives 1 more failure."
    assert old.loss is not None


def test_one_node_that_gave_up_entries_is_named_and_has_not_failed() -> None:
    health = judge(FOUR, _reports({"empty_start": {"started_us": 1, "gave_up": True}}, *[{"f": 1}] * 3))
    assert ([(x.node, x.kind) for x in health.notes], health.failures_left) == ([("n0", "incomplete")], 1)


def test_the_stored_empty_start_is_read_or_reported(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    storage, file = SqliteStorage(tmp_path), tmp_path / "empty-start.json"
    file.write_text('{"started_us":1798300000000000,"recovered_us":1798300021000000,"gave_up":false}\n')
    assert storage.last_empty_start() == EmptyStart(1798300000000000, 1798300021000000)
    file.write_bytes(b'{"started_us": \xff')
    assert storage.last_empty_start() is None
    assert "cannot be read" in caplog.text


async def test_a_late_first_start_is_no_loss(tmp_path: Path) -> None:
    """The node recovers as if it had run before, but its record shows that it never served."""
    founded = found_cluster(f=0, shards=1, addresses=["127.0.0.1:1"])
    record = SealRecord(tmp_path, founded.nodes[0].public)
    record.begin()
    for has_lost in (False, True):
        node = RunningNode(founded.configuration, founded.nodes[0], port=0, record=record)
        await node.start()
        status = node.status()
        await node.stop()
        assert (status["empty_start"] is not None) == has_lost


async def _recovered(cluster: LocalCluster) -> None:
    async with asyncio.timeout(60):
        for node in range(4):
            while (await cluster.status(node))["shards_recovering"]:  # noqa: ASYNC110
                await asyncio.sleep(0.05)


@pytest.mark.parametrize("durability", ["process", pytest.param("power", marks=pytest.mark.thorough)])
async def test_status_tells_what_a_power_cut_will_do_and_what_it_did(
    durability: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def status(*options: str) -> str:
        return (await asyncio.to_thread(run, "status", "--timeout", "10", "--cluster", tmp_path, *options))[1]

    monkeypatch.setattr(directory, "boot_id", lambda: "first boot")
    async with LocalCluster(
        tls=False, storage="sqlite", durability=durability, op_time=1, shards=2, namespaces=()
    ) as cluster:
        (tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        async with await cluster.client() as client:
            await client.set("k", b"v")
        assert ("but not a power cut" in await status()) == (durability == "process")
        for node in range(4):
            shutil.copytree(cluster.data_directory(node), tmp_path / str(node))
        await asyncio.gather(*map(cluster.kill, range(4)))
        for node in range(4):  # Leave the files of a running node, and boot again.
            shutil.rmtree(cluster.data_directory(node))
            shutil.copytree(tmp_path / str(node), cluster.data_directory(node))
        monkeypatch.setattr(directory, "boot_id", lambda: "second boot")
        await asyncio.gather(*map(cluster.restart, range(4)))
        await _recovered(cluster)
        is_lost = await (await cluster.client()).get("k") is None
        assert is_lost == (durability == "process")
        assert ("It works, but it has lost data" in await status()) == is_lost
        for node in range(4):  # An orderly restart does not hide the loss.
            await cluster.restart(node)
        assert bool(json.loads(await status("--json"))["data_lost"]) == is_lost


@pytest.mark.thorough
async def test_restarts_one_by_one_lose_nothing_and_two_at_once_do() -> None:
    async with LocalCluster(tls=False, op_time=2, shards=2, namespaces=()) as cluster:
        await (await cluster.client()).set("k", b"v")
        for nodes in ([0], [1], [2, 3]):
            await asyncio.gather(*map(cluster.restart, nodes))
            await _recovered(cluster)
            health = (await examine(cluster.configuration, timeout_s=10)).health
            assert health.has_lost_data == (len(nodes) == 2)
            assert (await (await cluster.client()).get("k") is None) == health.has_lost_data


@pytest.mark.parametrize(("accepted_epoch", "is_recent"), [(0, True), (2, True), (3, False)])
def test_only_a_later_acceptance_ends_the_report_of_a_loss(accepted_epoch: int, is_recent: bool) -> None:
    configuration = SimpleNamespace(
        loss_accepted_epoch=accepted_epoch, max_skew_us=0, groups=FOUR.groups, f=FOUR.f, nodes=FOUR.nodes
    )
    empty = {"empty_start": {"started_us": SECOND_US, "epoch": 2}}
    loss = loss_of(cast(Any, configuration), _reports(empty, empty, None, None), SECOND_US)
    assert loss is not None
    assert loss.is_recent == is_recent
