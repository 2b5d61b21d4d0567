"""The lab's controls and methods change the same cluster. test_lab_browser.py uses them in JupyterLab."""

import pytest

import sim


def test_a_node_that_was_away_holds_an_old_value_until_it_is_repaired() -> None:
    with sim.Lab() as lab:
        lab.cut("n0")
        lab.write()
        assert [node.holds for node in lab.nodes.values()] == ["Ada 1", "Ada 2", "Ada 2", "Ada 2"]
        lab.stop("n1")
        assert lab.read() == "Unavailable"
        lab.cut("n0", False)
        lab.stop("n1", False)
        lab.wait()
        assert {node.holds for node in lab.nodes.values()} == {lab.read()} == {"Ada 2"}
        for mistake in (lambda: lab.stop("n4"), lambda: lab.lie("n0", "fib"), lambda: lab.use("list")):
            with pytest.raises(sim.BadSetting, match="choose from"):
                mistake()


@pytest.mark.thorough
def test_controls_and_methods_stay_in_step() -> None:
    with sim.Lab() as lab:
        lab._ipython_display_()
        top, first, *_, result = lab._panel.box.children
        lab.use("siblings")
        assert top.children[0].value == "siblings"
        first.children[2].value = "forged-value"
        top.children[2].click()
        assert lab.nodes["n0"].lie == "forged-value"
        assert "Ada 2 + Bob 2" in result.value
        assert "Ada 2 + Bob 2" in first.children[3].value
