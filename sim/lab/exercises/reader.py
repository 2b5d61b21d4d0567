"""Grades a reader's rule. In the model, each write reaches three or four of four nodes, and one node may lie."""

from collections.abc import Callable, Iterator
from functools import cache
from itertools import product
from typing import Final, NamedTuple

from sim.lab.exercises.grade import Grade, Move, text_of_error

_NODES: Final = ("n0", "n1", "n2", "n3")
#: Runs use these values in turn, so that no rule can tell the right one by its text.
_VALUES: Final = ("tea", "jam", "oil")
_WRITES_MAX: Final = 2


class NodeAnswer(NamedTuple):
    """A node's answer. `is_signed` says whether the writer has signed this value with this version."""

    value: str
    version: int
    is_signed: bool


class _Run(NamedTuple):
    #: The value that all nodes hold at first, and those of the writes.
    values: tuple[str, ...]
    #: For each write: the node that misses it, if any.
    missing: tuple[str | None, ...]
    liar: str | None
    answers: tuple[NodeAnswer | None, ...]

    @property
    def unheard(self) -> list[str]:
        return [node for node, answer in zip(_NODES, self.answers, strict=True) if answer is None]

    @property
    def events_count(self) -> int:
        return len(self.missing) + sum(map(bool, self.missing)) + len({*self.unheard, self.liar} - {None})


def grade_reader(decide: Callable[[list[NodeAnswer | None]], str | None]) -> Grade:
    """Try a reader's rule on each run with up to two writes, one liar, and any late answers.

    `decide` gets four answers, each with `value`, `version` and `is_signed`, or None if it has not come. It returns the
    value of the last write, or None to wait. It must not wait once all correct nodes have answered.
    """
    for count, run in enumerate(_all_runs(), 1):
        try:
            result = decide(list(run.answers))
        except Exception as error:  # noqa: BLE001 - the student sees it in the grade
            flaw, note = text_of_error(error), "raises an error"
        else:
            flaw, note = _flaw_in(run, result), "waits" if result is None else f"returns {result!r:.14}"
        if flaw:
            return Grade(count, flaw, ("Ada", *_NODES, "reader"), tuple(_moves_of(run, note)))
    return Grade(len(_all_runs()))


def _flaw_in(run: _Run, result: object) -> str:
    if result is None:
        may_wait = set(run.unheard) - {run.liar}
        return "" if may_wait else "The reader waits for ever, although all correct nodes have answered."
    right = run.values[-1]
    return "" if result == right else f"The reader returns {result!r:.60}, but the last complete write is {right!r}."


@cache
def _all_runs() -> list[_Run]:
    """Return all runs, the shortest first. Each write, missed write, lie and late answer is one event."""
    runs = []
    for writes, turn in product(range(_WRITES_MAX + 1), range(len(_VALUES))):
        values = (_VALUES[turn:] + _VALUES[:turn])[: writes + 1]
        signed = [NodeAnswer(value, version, True) for version, value in enumerate(values, 1)]
        forged = [NodeAnswer(_VALUES[turn + writes - 2], version, False) for version in (writes + 1, writes + 2)]
        for missing, liar in product(product((None, *_NODES), repeat=writes), (None, *reversed(_NODES))):
            choices = []
            for node in _NODES:
                held = [answer for answer, missed in zip(signed, (None, *missing), strict=True) if missed != node]
                choices.append([*held[:-1], *forged, None] if node == liar else [held[-1], None])
            runs += [_Run(values, missing, liar, answers) for answers in product(*choices)]
    return sorted(runs, key=lambda run: run.events_count)


def _moves_of(run: _Run, last_note: str) -> Iterator[Move]:
    for version, (value, missed) in enumerate(zip(run.values, (None, *run.missing), strict=True), 1):
        notes = {node: "misses the write" if node == missed else f"stores {value}" for node in _NODES}
        yield Move({"Ada": f"writes {value}, version {version}", **notes})
    notes = {}
    for node, answer in zip(_NODES, run.answers, strict=True):
        if answer is None:
            notes[node] = "never answers" if node == run.liar else "is late"
        else:
            verb = "lies:" if node == run.liar else "answers"
            notes[node] = f"{verb} {answer.value}, version {answer.version}" + ",\nnot signed" * (not answer.is_signed)
    yield Move(notes | {"reader": last_note}, wrong=("reader", run.liar or ""))
