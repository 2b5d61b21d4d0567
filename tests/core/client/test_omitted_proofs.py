"""A node leaves out the proofs of refusals if its reply is full."""

import pytest

from quorumcache.core import messages as m
from sim.protocol.results import run
from sim.protocol.settings import SimConfig


@pytest.mark.parametrize("seed", [1, 2, 5])
def test_an_earlier_deletion_does_not_overtake_a_write(monkeypatch: pytest.MonkeyPatch, seed: int) -> None:
    """A refusal without its proof does not say when the key's generation ended."""
    monkeypatch.setattr(m, "REPLY_VALUES_BYTES_MAX", 600)
    config = SimConfig(operations=40, features=("types", "delete"), liars=0, byzantine_writers=0)
    assert not run(config, seed).violations
