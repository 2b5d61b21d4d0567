"""Each sale of a shop is in the stock once, or in a dead letter, or its call has raised."""

from itertools import batched
from unittest.mock import AsyncMock

import pytest

from sim.product.runner import run_seed
from sim.product.whole import shops
from sim.product.whole.cut_sites import CutSites
from tests.sim.product.whole.test_rivals import QUIET

#: Together, the seeds begin a cut at each message of a delivery.
CUTS = list(batched(shops.CUTS[8:] + shops.CUTS[:8], 5, strict=True))


@pytest.mark.parametrize("seed", [0, *(pytest.param(x, marks=pytest.mark.thorough) for x in range(1, len(CUTS)))])
def test_each_sale_is_accounted_for(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(CutSites, "play", AsyncMock())
    monkeypatch.setattr(shops, "cuts_of", lambda _draw: CUTS[seed])
    result = run_seed(seed, "whole", **QUIET | {"has_cut_sites": True})
    assert not result.violations, result.replay
    assert "sales" in result.verdicts
