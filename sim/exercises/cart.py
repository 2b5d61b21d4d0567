"""Grades a cart that two writers change and merge. A removal takes out exactly the additions that it has seen."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from copy import deepcopy
from typing import Any, Final, NamedTuple

from sim.exercises.grade import Grade, Move, text_of_error

_WRITERS: Final = ("Ada", "Bob")
_STEPS_MAX: Final = 5


class _Copy(NamedTuple):
    """One writer's cart, and the truth about it: the additions that it has seen, and those that were removed."""

    cart: Any
    added: frozenset[tuple[str, str]] = frozenset()
    removed: frozenset[tuple[str, str]] = frozenset()

    @property
    def right(self) -> set[str]:
        return {item for item, _ in self.added - self.removed}


def grade_cart(make: Callable[[], Any]) -> Grade:
    """Try a class of carts on runs of up to five steps, in which two writers add, remove and merge.

    A cart has the methods `add(item, tag)`, `remove(item)`, `merge(other)` and `items()`. Each addition has its own
    `tag`. An item is in the cart if the cart knows an addition of it that no known removal had seen.
    """
    runs: deque[tuple[dict[str, _Copy], tuple[Move, ...]]] = deque([({name: _Copy(make()) for name in _WRITERS}, ())])
    count = 0
    while runs:
        copies, moves = runs.popleft()
        for writer, verb, what in _steps_from(copies):
            count += 1
            deed = f"{verb}s {what}" + "'s cart" * (verb == "merge")
            arrows = ((what, writer),) if verb == "merge" else ()
            try:
                copy = _after(copies, writer, verb, what, tag=f"{writer} {len(moves) + 1}")
                shown = set(copy.cart.items())
            except Exception as error:  # noqa: BLE001 - the student sees it in the grade
                return Grade(count, text_of_error(error), _WRITERS, (*moves, Move({writer: deed}, arrows, (writer,))))
            move = Move({writer: f"{deed}\nhas {_words(shown):.20}"}, arrows)
            if shown != copy.right:
                flaw = f"{writer}'s cart has {_words(shown):.60}, but it should have {_words(copy.right)}."
                return Grade(count, flaw, _WRITERS, (*moves, move._replace(wrong=(writer,))))
            if len(moves) + 1 < _STEPS_MAX:
                runs.append((copies | {writer: copy}, (*moves, move)))
    return Grade(count)


def _steps_from(copies: dict[str, _Copy]) -> Iterator[tuple[str, str, str]]:
    """Yield each next step. Jam is added only once, after some tea, which keeps the runs few."""
    items = {item for copy in copies.values() for item, _ in copy.added}
    for writer, other in (_WRITERS, _WRITERS[::-1]):
        yield from ((writer, "add", item) for item in (("tea", "jam") if items == {"tea"} else ("tea",)))
        yield from ((writer, "remove", item) for item in sorted(copies[writer].right))
        if copies[other].added:
            yield writer, "merge", other


def _after(copies: dict[str, _Copy], writer: str, verb: str, what: str, tag: str) -> _Copy:
    cart, added, removed = copies[writer]
    cart = deepcopy(cart)
    if verb == "add":
        cart.add(what, tag)
        return _Copy(cart, added | {(what, tag)}, removed)
    if verb == "remove":
        cart.remove(what)
        return _Copy(cart, added, removed | {each for each in added if each[0] == what})
    other = copies[what]
    cart.merge(deepcopy(other.cart))
    return _Copy(cart, added | other.added, removed | other.removed)


def _words(items: set[Any]) -> str:
    return " and ".join(sorted(map(str, items))) or "nothing"
