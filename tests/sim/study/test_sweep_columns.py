"""A sweep has only the columns that say something, and its plot hides no run."""

import pandas as pd
import pytest

import sim
from sim.study.sweep import with_defaults

WORLD = {"faults": 0, "operations": 20, "clients": 1, "jobs": 1}


def test_a_sweep_leaves_out_the_settings_that_all_runs_have_at_their_default():
    table = sim.sweep({"round_trip_ms": [10, 80]}, [0], **WORLD)
    settings = {name.removeprefix("config_") for name in table if name.startswith("config_")}
    assert settings == {"round_trip_ms", "faults", "operations", "clients"}
    assert {"liar_nodes", "attackers", "chosen_script", "chosen_loss"}.isdisjoint(table)
    assert len(table.columns) <= 60


def test_one_liar_brings_the_columns_about_liars_back():
    table = sim.sweep({"liars": [0, 1]}, [0], **WORLD)
    assert (list(table["lie_share"]), list(table["attackers"])) == ([0, 1], [0, 0])


def test_a_table_with_all_settings_and_without_the_conflicts_replays(tmp_path):
    table = with_defaults(sim.sweep({"round_trip_ms": [10]}, [0], **WORLD)).assign(liar_nodes="", lie_share=0.0)
    table.drop(columns=["lost_update_share", "writes_per_s"]).to_csv(tmp_path / "old.csv", index=False)
    assert list(sim.replay(tmp_path / "old.csv", jobs=1)["differs"]) == [""]


@pytest.mark.parametrize("ends", [("n1", "n1 n2"), ("n1; " + 30 * "x" + "a", "n1; " + 30 * "x" + "b", "n2")])
def test_long_names_keep_different_labels(ends):
    stories = [f"at 1 s kill n0; at 2 s heal; at 3 s kill {end}" for end in ends]
    table = pd.DataFrame({"timeline": stories, "clients": 1, "available": 1.0})
    legend = sim.plot_sweep(table, "clients", "available", by="timeline").get_legend().get_texts()
    ticks = sim.plot_sweep(table, "timeline", "available").get_xticklabels()
    for texts in (legend, ticks):
        assert len({text.get_text() for text in texts}) == len(ends)
        assert "kill n1" in texts[0].get_text()


def test_a_plot_counts_the_runs_without_a_place_on_its_axis():
    table = pd.DataFrame({"quorum": [None, 2, 4], "available": [1, 1, 0.5]})
    (note,) = sim.plot_sweep(table, "quorum", "available").texts
    assert note.get_text() == "Not drawn: 1 of 3 runs\nhave no quorum"
    (note,) = sim.plot_sweep(table.rename(columns={"quorum": "hit"}), "available", "hit").texts
    assert note.get_text() == "Not drawn: 1 of 3 runs\nhave no hit ratio"


@pytest.mark.parametrize(
    ("by", "entries"),
    [("majority", ["quorumcache", "majority quorum"]), ("is_far", ["is far: no", "is far: yes"])],
)
def test_a_legend_says_what_true_and_false_stand_for(by, entries):
    table = pd.DataFrame({"clients": [1, 1], "available": [1, 1], by: [False, True]})
    legend = sim.plot_sweep(table, "clients", "available", by=by).get_legend()
    assert [text.get_text() for text in legend.texts] == entries
