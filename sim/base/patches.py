"""Replaces parts of the product for one run, and puts them back."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from inspect import getattr_static
from typing import Any, Final

from quorumcache.core import messages as m
from quorumcache.core.node.node import ANSWERS, ANSWERS_BY_CLIENT

_MISSING: Final = object()
_Function = Callable[..., Any]


def _put_around(wrap: Callable[[_Function], None], function: _Function) -> _Function:
    # Unlike a `partial`, a lambda becomes a method in a class.
    wrap(lambda replaced: lambda *arguments, **options: function(replaced, *arguments, **options))
    return function


class Patches:
    """Replaces attributes of classes and modules for one run. A `variant` gets one."""

    def __init__(self) -> None:
        self._undo: list[tuple[Any, str, Any]] = []
        self._answers: list[tuple[dict[type[m.Request], Callable[..., m.Reply]], type[m.Request], Any]] = []

    def __enter__(self) -> Patches:
        return self

    def __exit__(self, *_error: object) -> None:
        self.undo()

    def set(self, owner: Any, name: str, value: Any) -> None:
        """Replace an attribute of a class or module. Raises AttributeError if it does not exist."""
        if not hasattr(owner, name):
            raise AttributeError(f"{owner!r} has no {name}: the patch does not fit this version of the core")
        self.add(owner, name, value)

    def add(self, owner: Any, name: str, value: Any) -> None:
        """Do `set` for an attribute that need not exist."""
        self._undo.append((owner, name, vars(owner).get(name, _MISSING)))
        setattr(owner, name, value)

    def wrap(self, owner: Any, name: str, make: Callable[[Any], Any]) -> None:
        """Replace a function with `make(function)`."""
        self.set(owner, name, make(getattr_static(owner, name, _MISSING)))

    def wrap_answer(self, kind: type[m.Request], make: Callable[[Any], Any]) -> None:
        """Replace a node's handler for requests of this kind with `make(handler)`."""
        table = ANSWERS if kind in ANSWERS else ANSWERS_BY_CLIENT
        self._answers.append((table, kind, table[kind]))
        table[kind] = make(table[kind])

    def around(self, owner: Any, name: str) -> Callable[[_Function], _Function]:
        """Return a decorator that does `wrap`. Its function gets the replaced one, and then the call's arguments."""
        return partial(_put_around, partial(self.wrap, owner, name))

    def around_answer(self, kind: type[m.Request]) -> Callable[[_Function], _Function]:
        """Do `around` for a node's handler."""
        return partial(_put_around, partial(self.wrap_answer, kind))

    def undo(self) -> None:
        """Restore everything."""
        while self._undo:
            owner, name, before = self._undo.pop()
            if before is _MISSING:  # The class had inherited it.
                delattr(owner, name)
            else:
                setattr(owner, name, before)
        while self._answers:
            table, kind, answer = self._answers.pop()
            table[kind] = answer


@contextmanager
def patched(owner: Any, name: str, value: Any) -> Iterator[None]:
    """Replace an attribute until the block ends."""
    with Patches() as patches:
        patches.set(owner, name, value)
        yield
