"""A change of the configuration brings no surprises, and commands report no success that a user would not have."""

import asyncio
import tempfile
from dataclasses import replace
from pathlib import Path

import pytest

from quorumcache.cli import exit_codes
from quorumcache.cli.gateway_processes import run_workers
from quorumcache.core.config import SignedConfiguration, amend
from quorumcache.errors import Misuse
from quorumcache.files.founding import found_cluster, read_cluster_file
from quorumcache.files.signing import write_draft
from quorumcache.ops.examination import examine, with_client
from tests.support.changing_cluster import Live, live
from tests.support.command_line import run

KEY = "ab" * 32


def test_a_draft_shows_zone_weight_and_the_names_of_administrators(tmp_path: Path) -> None:
    found_cluster(admins=("alice", "bob", "carol"), shards=4).write(tmp_path)
    node = ("add-node", "n4", KEY, "--address", "n4.invalid:1", "--zone", "harbour", "--weight", 937)
    assert "zone harbour, weight 937" in run("admin", *node, "-c", tmp_path, "-o", tmp_path / "other")[1]
    assert "several signatures" in run("admin", *node, "-c", tmp_path, "--apply-with", "any.key")[1]
    assert run("admin", "remove-admin", "carol", "-c", tmp_path)[0] == 0
    output = run("admin", "sign", "--yes", "-k", tmp_path / "keys" / "admin-alice.key", "-c", tmp_path)[1]
    assert "administrator carol (" in output
    assert "signed by alice (" in output


def test_a_signer_with_an_outdated_file_is_told_to_fetch(tmp_path: Path) -> None:
    first = read_cluster_file(found_cluster().write(tmp_path)).configuration
    write_draft(tmp_path / "next.toml", SignedConfiguration(amend.accept_loss(amend.accept_loss(first))))
    assert "admin fetch" in run("admin", "sign", "-k", tmp_path / "keys" / "admin.key", "-c", tmp_path)[1]


def test_a_higher_f_that_stops_calls_is_announced_and_refused_with_its_steps(tmp_path: Path) -> None:
    found_cluster(nodes=7, shards=4, host="nodes.invalid").write(tmp_path)
    assert "writes fail" in run("admin", "set-cluster", "--f", 2, "-c", tmp_path)[1]
    code, output = run("admin", "apply", "-c", tmp_path)
    assert code == exit_codes.EXIT_MISUSE
    assert "Pause the applications" in output


async def test_one_command_drafts_signs_and_applies(tmp_path: Path) -> None:
    async with live(tmp_path, is_new=True) as cluster:
        file = cluster.founded.write(tmp_path)
        words = ("admin", "retire-writer", "bob", "-c", file, "--apply-with", tmp_path / "keys" / "admin.key")
        assert (await asyncio.to_thread(run, *words))[0] == 0
        assert {node.configuration.epoch for node in cluster.members()} == {2}


async def test_a_liar_cannot_block_its_replacement_and_a_missing_successor_is_no_success(tmp_path: Path) -> None:
    async with live(tmp_path, is_new=True) as cluster:
        file, liar = cluster.founded.write(tmp_path), cluster.members()[3]
        truth = liar.status
        liar.status = lambda: truth() | {"shards_recovering": 1}
        run("admin", "replace-node", "n3", KEY, "--address", f"127.0.0.1:{cluster.spare[0]}", "-c", file)
        run("admin", "sign", "--yes", "-k", tmp_path / "keys" / "admin.key", "-c", file)
        code, output = await asyncio.to_thread(run, "admin", "apply", "--refill-timeout", 1, "-c", file)
        assert (code, read_cluster_file(file).configuration.epoch) == (exit_codes.EXIT_UNAVAILABLE, 2), output


@pytest.mark.parametrize(
    ("settings", "reason"),
    [({"valid_until_us": 10**6}, "was good until"), ({"epoch": 2, "previous": bytes(32)}, "before epoch 2")],
)
async def test_a_cluster_works_only_if_a_client_connects(tmp_path: Path, settings: dict, reason: str) -> None:
    cluster = Live(tmp_path, op_time_us=200_000)
    admin, unsigned = cluster.founded.admin, SignedConfiguration(replace(cluster.configuration, **settings))
    cluster.signed = replace(unsigned, signatures=((admin.public, admin.sign(unsigned.signed_message)),))
    nodes = [await cluster.start(key, cluster.configuration) for key in cluster.founded.nodes]
    try:
        await cluster.refilled()
        found = await examine(cluster.configuration, timeout_s=0.3)
        health = (await with_client(found, cluster.signed, None, timeout_s=0.3)).health
    finally:
        await asyncio.gather(*(node.stop() for node in nodes))
    assert not health.works
    assert reason in health.verdict


def test_gateway_processes_explain_a_missing_temporary_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    with pytest.raises(Misuse, match="TMPDIR"):
        run_workers([], 2, print, watch_stdin=False)
