"""`LocalCluster` forks its node processes here. tests/testing covers its usual way to start them."""

import pytest

from tests.support.forked import Forked


@pytest.fixture(autouse=True)
def _fork_nodes(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("quorumcache.testing.local._run_module", Forked.run_module)
