"""Grades a cart that two writers change and merge. A removal takes out exactly the additions that it has seen."""

from collections import deque
from collections.abc import Callable, Iterator
from typing import Any, Final, NamedTuple

from sim.lab.exercises.grade import Grade, Move, text_of_error

_WRITERS: Final = ("Ada", "Bob")
#: Runs with two items have one step less, which keeps the runs few.
_STEPS_MAX: Final = 6


class _Step(NamedTuple):
    """`what` is an item, or the other writer of a merge."""

    writer: str
    verb: str
    what: str


class _Copy:
    """One writer's cart, and the truth about it: the additions that it has seen, and those that were removed."""

    def __init__(self, cart: Any) -> None:
        self.cart = cart
        self.added: set[tuple[str, str]] = set()
        self.removed: set[tuple[str, str]] = set()

    @property
    def right(self) -> set[str]:
        return {item for item, _ in self.added - self.removed}


def grade_cart(make: Callable[[], Any]) -> Grade:
    """Try a class of carts on runs of up to six steps, in which two writers add, remove and merge.

    A cart has the methods `add(item, tag)`, `remove(item)`, `merge(other)` and `items()`. Each addition has its own
    `tag`. An item is in the cart if the cart knows an addition of it that no known removal had seen. The removal of an
    absent item changes nothing, and no step changes the other writer's cart.
    """
    runs: deque[tuple[tuple[_Step, ...], tuple[Move, ...]]] = deque([((), ())])
    count = 0
    while runs:
        steps, moves = runs.popleft()
        for step in _steps_after(steps):
            count += 1
            move, flaw = _judge((*steps, step), make)
            if flaw:
                return Grade(count, flaw, _WRITERS, (*moves, move))
            runs.append(((*steps, step), (*moves, move)))
    return Grade(count)


def _steps_after(steps: tuple[_Step, ...]) -> Iterator[_Step]:
    """Yield each next step. Jam is added only once, after some tea."""
    items = sorted({step.what for step in steps if step.verb == "add"})
    has_room_for_jam = len(steps) < _STEPS_MAX - 1
    if len(steps) == _STEPS_MAX or ("jam" in items and not has_room_for_jam):
        return
    for writer, other in (_WRITERS, _WRITERS[::-1]):
        yield _Step(writer, "add", "tea")
        if items == ["tea"] and has_room_for_jam:
            yield _Step(writer, "add", "jam")
        yield from (_Step(writer, "remove", item) for item in items)
        if any(step.writer == other for step in steps):
            yield _Step(writer, "merge", other)


def _judge(steps: tuple[_Step, ...], make: Callable[[], Any]) -> tuple[Move, str]:
    """Return the picture of the last step, and its flaw or an empty string."""
    writer, verb, what = steps[-1]
    deed = f"{verb}s {what}" + "'s cart" * (verb == "merge")
    arrows = ((what, writer),) if verb == "merge" else ()
    try:
        copies = _play(steps, make)
        shown = {name: set(copy.cart.items()) for name, copy in copies.items()}
    except Exception as error:  # noqa: BLE001 - the student sees it in the grade
        return Move({writer: deed}, arrows, (writer,)), text_of_error(error)
    notes = {writer: f"{deed}\nhas {_words(shown[writer]):.20}"}
    for name in (writer, *_WRITERS):
        if shown[name] != (right := copies[name].right):
            notes.setdefault(name, f"has {_words(shown[name]):.20}")
            flaw = f"{name}'s cart has {_words(shown[name]):.60}, but it should have {_words(right)}."
            return Move(notes, arrows, (name,)), flaw + " Do the carts share an object?" * (name != writer)
    return Move(notes, arrows), ""


def _play(steps: tuple[_Step, ...], make: Callable[[], Any]) -> dict[str, _Copy]:
    """Play a run on new carts. Copies of carts would hide objects that two of them share."""
    copies = {name: _Copy(make()) for name in _WRITERS}
    for number, (writer, verb, what) in enumerate(steps, 1):
        copy = copies[writer]
        if verb == "add":
            copy.cart.add(what, tag := f"{writer} {number}")
            copy.added.add((what, tag))
        elif verb == "remove":
            copy.cart.remove(what)
            copy.removed |= {each for each in copy.added if each[0] == what}
        else:
            copy.cart.merge(copies[what].cart)
            copy.added |= copies[what].added
            copy.removed |= copies[what].removed
    return copies


def _words(items: set[Any]) -> str:
    return " and ".join(sorted(map(str, items))) or "nothing"
