"""Here `LocalCluster` forks its nodes, which is faster than starting Python. tests/testing covers the usual start."""

import pytest

from tests.support.forked import Forked


@pytest.fixture(autouse=True)
def _fork_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumcache.testing.local._run_module", Forked.run_module)
