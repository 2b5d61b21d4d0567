"""The graders pass the notebooks' model solutions, and show the shortest run against each wrong one."""

import json
import threading
from collections import Counter
from pathlib import Path

import pytest

import sim

NOTEBOOKS = Path(__file__).parents[2] / "notebooks"


def solutions(notebook: str, name: str):
    """Return the solution with which the notebook begins, and the one in its answer."""
    cells = json.loads((NOTEBOOKS / f"{notebook}.ipynb").read_text(encoding="utf-8"))["cells"]
    (first,) = ("".join(cell["source"]) for cell in cells if cell["metadata"].get("tags"))
    found = [{}, {}]
    exec(first, found[0])
    exec("".join(cells[-1]["source"]).split("```")[1].removeprefix("python"), found[1])
    return [each[name] for each in found]


commonest, model_rule = solutions("07_write_a_reader", "decide")
UnionCart, ModelCart = solutions("10_write_a_cart", "Cart")


def newest(answers):
    return model_rule([each and each._replace(is_signed=True) for each in answers])


def hasty(answers):
    return model_rule(answers * 2)


def three_equal(answers):
    ((answer, count),) = Counter(answers).most_common(1)
    return answer.value if answer and count >= 3 else None


def cautious(answers):
    return model_rule([each for each in answers if each and each.is_signed])


class RemovedForEver(ModelCart):
    def add(self, item, tag):
        super().add(item, "")


class KeepsRemovalsToItself(ModelCart):
    def merge(self, other):
        self.added |= other.added - other.removed


class LastMergeWins(UnionCart):
    def merge(self, other):
        vars(self).update(vars(other))


class RemovesAll(ModelCart):
    def remove(self, item):
        self.removed |= self.added


class SharesItsSet(ModelCart):
    def merge(self, other):
        self.added = self.added or other.added
        super().merge(other)


class ForgetsEarlierRemovals(ModelCart):
    def remove(self, item):
        present = {pair for pair in self.added - self.removed if pair[0] == item}
        self.removed = {pair for pair in self.removed if pair[0] != item} | present
        self.added -= present


class WithLock(ModelCart):
    def __init__(self):
        super().__init__()
        self.lock = threading.Lock()


def test_right_solutions_pass() -> None:
    for grade in (sim.grade_reader(model_rule), sim.grade_reader(cautious), sim.grade_cart(WithLock)):
        assert grade.has_passed, grade
        assert grade.runs_count > 1000


@pytest.mark.parametrize(
    ("grader", "solution", "steps", "words"),
    [
        (sim.grade_reader, commonest, 3, "last complete write"),
        (sim.grade_reader, newest, 2, "last complete write"),
        (sim.grade_reader, hasty, 3, "last complete write"),
        (sim.grade_reader, three_equal, 3, "waits for ever"),
        (sim.grade_reader, lambda answers: answers[0].value, 2, "AttributeError in line"),
        (sim.grade_cart, UnionCart, 4, "has tea, but it should have nothing"),
        (sim.grade_cart, RemovedForEver, 3, "has nothing, but it should have tea"),
        (sim.grade_cart, KeepsRemovalsToItself, 4, "has tea, but it should have nothing"),
        (sim.grade_cart, LastMergeWins, 3, "should have"),
        (sim.grade_cart, RemovesAll, 3, "has nothing"),
        (sim.grade_cart, SharesItsSet, 3, "share an object"),
        (sim.grade_cart, ForgetsEarlierRemovals, 5, "has tea, but it should have nothing"),
        (sim.grade_cart, object, 1, "no attribute 'add'"),
    ],
)
def test_a_wrong_solution_gets_a_picture_of_its_shortest_run(grader, solution, steps: int, words: str) -> None:
    grade = grader(solution)
    assert words in grade.flaw
    assert sum(text.get_text().startswith("step ") for text in grade.figure().axes[0].texts) == steps
