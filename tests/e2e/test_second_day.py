"""A newcomer starts `up --liar`, uses it from Python, and starts it again."""

import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from quorumcache import Misuse, PermissionDenied, SyncClient

COMMAND = [sys.executable, "-m", "quorumcache.cli"]


@contextmanager
def up(directory: Path, *options: str) -> Iterator[list[str]]:
    """Yield the addresses that the command prints."""
    command, said = [*COMMAND, "up", "-d", directory, "--no-http", *options], ""
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            while "Logs are in" not in said:
                said += next(process.stdout)
            yield re.findall(r"\w+://\S+", said)
        finally:
            process.send_signal(signal.SIGINT)


@pytest.mark.thorough
@pytest.mark.timeout(400)
def test_a_directory_keeps_its_data_and_its_ports(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("QUORUMCACHE_CLUSTER", str(tmp_path))
    with up(tmp_path, "--liar") as first, SyncClient(serializer="json", connect_timeout=60) as cache:
        cache.set("price", 42)
        assert all(cache.get("price") == 42 for _ in range(50))
        assert (
            repr(cache)
            == f"<SyncClient of cluster {cache.configuration.cluster_id}, namespace default, writer default>"
        )
        with cache.lock("job", 600) as lock:
            assert "'job' in namespace exact, held" in repr(lock)
        with SyncClient(tmp_path) as reader, pytest.raises(PermissionDenied, match="key="):
            reader.set("price", b"0")
    with up(tmp_path) as second, SyncClient(serializer=int) as cache:
        assert (cache.get("price"), second, len(first)) == (42, first, 2)
        status = subprocess.run([*COMMAND, "status"], capture_output=True, text=True, check=False).stdout
        assert "n3" in status
        assert "lost data" not in status


def test_a_client_without_a_cluster_names_the_ways_to_give_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delenv("QUORUMCACHE_CLUSTER", raising=False)
    with pytest.raises(Misuse, match=r"source mycluster/env\.sh"):
        SyncClient().get("key")  # Under pytest, a later test may still give the client a cluster.
    monkeypatch.setattr("quorumcache.under_test.allowed_by", None)
    with pytest.raises(Misuse, match=r"source mycluster/env\.sh"):
        SyncClient()
