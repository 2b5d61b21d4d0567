"""Cut sites lose no edit, and their copies end equal to the cluster."""

from unittest.mock import AsyncMock

import pytest

from sim.product.runner import run_seed
from sim.product.whole.shops import Shops
from tests.sim.product.whole.test_rivals import QUIET


@pytest.mark.parametrize("seed", [0, *(pytest.param(x, marks=pytest.mark.thorough) for x in range(1, 8))])
def test_each_edit_of_a_cut_site_is_delivered_merged_or_reported(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Shops, "play", AsyncMock())
    result = run_seed(seed, "whole", **QUIET | {"has_cut_sites": True})
    assert not result.violations, result.replay
    assert "cut-sites" in result.verdicts
