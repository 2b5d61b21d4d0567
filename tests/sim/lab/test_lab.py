"""The lab's controls and methods change the same cluster. test_lab_browser.py uses them in JupyterLab."""

import pytest

import sim
from quorumcache.testing.behaviours import BEHAVIOURS
from sim.lab.keys import KEY_KINDS, Basis
from sim.lab.lies import DEEDS
from sim.lab.peak import offer_load
from sim.lab.picture import figure_of


def words_in_picture(lab: sim.Lab) -> list[str]:
    return [text.get_text() for text in figure_of(lab).axes[0].texts]


def test_a_node_that_was_away_holds_an_old_value_until_it_is_repaired() -> None:
    with sim.Lab() as lab:
        lab.cut("n0")
        lab.write()
        assert [node.holds for node in lab.nodes.values()] == ["Ada 1", "Ada 2", "Ada 2", "Ada 2"]
        lab.stop("n1")
        assert lab.read() == "Unavailable"
        assert [answer.value for answer in lab.vote.answers.values()] == [None, None, "Ada 2", "Ada 2"]
        assert {"cut off", "stopped", "an error, and no value"} <= set(words_in_picture(lab))
        lab.cut("n0", False)
        lab.stop("n1", False)
        lab.wait()
        assert {node.holds for node in lab.nodes.values()} == {lab.read()} == {"Ada 2"}
        for mistake in (lambda: lab.stop("n4"), lambda: lab.lie("n0", "fib"), lambda: lab.use("list")):
            with pytest.raises(sim.BadSetting, match="choose from"):
                mistake()


@pytest.mark.parametrize(
    ("kind", "first", "results"),
    [
        ("plain", "Ada 1", {"Ada 2", "Bob 2"}),
        ("siblings", "Ada 2", {"Ada 3 + Bob 3"}),
        ("counter", "1", {"3"}),
        ("exact", "Ada 2", {"Ada 3", "Bob 3"}),
    ],
)
def test_one_liar_is_outvoted_and_four_cause_a_wrong_read(kind: str, first: str, results: set[str]) -> None:
    with sim.Lab() as lab:
        lab.use(kind)
        lab.collide()
        outcomes = sorted(write.outcome for write in lab.writes.values())
        assert outcomes == ["done", "lost the race" if kind == "exact" else "done"]
        lab.lie("n3", "stale")
        assert (right := lab.vote.result) in results
        assert list(lab.vote.answers.values()) == [(right, "", "agrees")] * 3 + [(first, "old", "outvoted")]
        assert not lab.vote.is_wrong
        assert lab.nodes["n3"].holds == right
        for node in lab.nodes:
            lab.lie(node, "stale")
        assert (lab.vote.result, lab.vote.is_wrong) == (first, True)


def test_four_forgers_fool_only_a_reader_without_verify() -> None:
    with sim.Lab() as lab:
        lab.lie("n3", "forged-value")
        assert {"“forge”", "forged, outvoted", "“Ada 1”", "agrees", "right"} <= set(words_in_picture(lab))
        for node in lab.nodes:
            lab.lie(node, "forged-value")
        assert lab.read() == "forge"
        assert "WRONG: it should be\nAda 1" in words_in_picture(lab)
        lab.verify()
        assert (lab.vote.result, lab.vote.is_wrong) == ("Unavailable", False)
        assert set(lab.vote.answers.values()) == {("forge", "forged", "rejected")}


@pytest.mark.thorough
@pytest.mark.parametrize("kind", KEY_KINDS)
def test_each_lie_has_a_name_and_causes_no_wrong_read(kind: str) -> None:
    assert DEEDS.keys() == BEHAVIOURS.keys()
    with sim.Lab() as lab:
        lab.use(kind)
        for lie in DEEDS:
            lab.lie("n3", lie)
            lab.collide()
            assert (lab.vote.has_failed, lab.vote.is_wrong) == (False, False), lie


@pytest.mark.parametrize("kind", KEY_KINDS)
def test_the_answer_of_the_first_exercise_holds_for_each_kind_of_key(kind: str) -> None:
    with sim.Lab() as lab:
        lab.use(kind)
        lab.collide()
        for lie, flaw in (("stale", "old"), ("forged-value", "forged")):
            lab.verify(False)
            for node in lab.nodes:
                lab.lie(node, lie)
            assert lab.vote.is_wrong
            lab.verify()
            assert (lab.vote.is_wrong, lab.vote.has_failed) == (lie == "stale", lie != "stale")
            assert {answer.flaw for answer in lab.vote.answers.values()} == {flaw}


def test_only_a_side_with_three_nodes_writes() -> None:
    with sim.Lab() as lab:
        for with_bob, done in (
            (["n1", "n2", "n3"], ["Bob"]),
            (["n2", "n3"], []),
            (["n3"], ["Ada"]),
            ([], ["Ada", "Bob"]),
        ):
            lab.split(*with_bob)
            lab.collide()
            assert [writer for writer, write in lab.writes.items() if write.outcome == "done"] == done
            assert (lab.vote.has_failed, lab.vote.is_wrong) == ("Ada" not in done, False)


def test_the_reader_keeps_asking_all_nodes() -> None:
    with sim.Lab() as lab:
        for _ in range(20):
            lab.read()
        assert {answer.verdict for answer in lab.vote.answers.values()} == {"agrees"}


@pytest.mark.parametrize(
    ("kind", "right", "wrong"),
    [
        ("plain", ["b", "c"], ["a", "nothing"]),
        ("exact", ["b", "c"], ["a", "nothing"]),
        ("siblings", ["b", "c", "b + c"], ["a", "a + b", "nothing"]),
        ("counter", ["2", "3"], ["1", "4", "nothing"]),
    ],
)
def test_a_write_with_an_unknown_outcome_may_count_or_not(kind: str, right: list[str], wrong: list[str]) -> None:
    key = KEY_KINDS[kind]()
    key.note({"a": Basis()}, {})
    key.note({"b": Basis(("a",))}, {})
    key.note({}, {"c": Basis(("b",))})
    assert [result for result in right + wrong if key.allows(result)] == right


@pytest.mark.thorough
def test_controls_and_methods_stay_in_step() -> None:
    with sim.Lab() as lab:
        lab._ipython_display_()
        top, nodes = (row.children for row in lab._panel.box.children)
        lab.use("siblings")
        assert top[0].value == "siblings"
        nodes[0].children[0].value = "forged-value"
        top[-1].value = True
        top[2].click()
        assert (lab.nodes["n0"].lie, lab.verifies, lab.vote.result) == ("forged-value", True, "Ada 3 + Bob 3")


@pytest.mark.parametrize("phases", [[], [(0, 5)], [(5, -1)], [(float("nan"), 1)], [(1e6, 1)], [(1, 1e4)]])
def test_a_load_has_bounds(phases: list[tuple[float, float]]) -> None:
    with pytest.raises(sim.BadSetting, match="phases"):
        offer_load(phases)


def test_a_read_with_two_equal_answers_shows_the_repair_that_gave_it_a_quorum():
    with sim.Lab() as lab:
        lab.lie("n3", "stale")
        lab.write()
        lab.stop("n0")
        assert lab.vote.result == "Ada 2"
        assert [answer.verdict for answer in lab.vote.answers.values()] == ["", "agrees", "agrees", "repaired"]
        assert "repairs n3" in lab.vote.reason
