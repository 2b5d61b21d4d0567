"""Without `--strict`, commands leave the client its default, so that reads of exact keys are strict."""

from pathlib import Path
from typing import Any

import pytest

from quorumcache import Client, Unavailable
from quorumcache.cli import exit_codes
from quorumcache.core.client.outcome import Missed
from quorumcache.driver.namespace.operations import Operations
from quorumcache.testing import LocalCluster
from tests.support.command_line import run
from tests.support.user_program import write_cluster_files


def test_get_does_not_call_an_exact_key_missing_after_an_uncertain_miss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    check_miss = Operations.check_miss
    monkeypatch.setattr(Operations, "check_miss", lambda self, _, strict: check_miss(self, Missed(1), strict))
    with LocalCluster(tls=False) as cluster:
        write_cluster_files(cluster, tmp_path)
        command = "get", "leader", "--cluster", tmp_path, "--key", tmp_path / "writer.key"
        assert run(*command, "--namespace", "exact")[0] == exit_codes.EXIT_UNAVAILABLE
        assert run(*command)[0] == exit_codes.EXIT_NOT_FOUND
        assert run(*command, "--strict")[0] == exit_codes.EXIT_UNAVAILABLE


def test_a_gateway_does_not_turn_strict_reads_off(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    given = []

    async def connect(cluster: Path, **options: Any) -> None:
        given.append(options["strict"])
        raise Unavailable("the test ends here")

    write_cluster_files(LocalCluster(), tmp_path)
    monkeypatch.setattr(Client, "connect", connect)
    monkeypatch.setattr("quorumcache.node.garbage_collection.collect_seldom", lambda: None)
    for flags in ([], ["--strict"]):
        run("gateway", "--cluster", tmp_path, "--key", tmp_path / "writer.key", *flags)
    assert given == [None, True]
