"""Cut sites lose no edit, and their copies end equal to the cluster."""

from sim.product.runner import run_seed
from tests.sim.product.whole.test_rivals import QUIET


def test_each_edit_of_a_cut_site_is_delivered_merged_or_reported() -> None:
    result = run_seed(0, "whole", **QUIET | {"has_cut_sites": True})
    assert not result.violations, result.replay
    assert "cut-sites" in result.verdicts
