"""Pickles a cached function like a plain one: by its name if possible, or else with its code."""

import copy
import sys
from collections.abc import Callable
from functools import reduce
from typing import Any, Self

from quorumcache.client.loaders.description import MAIN_NAMES


class Picklable:
    """The base of cached functions. In place of a name, one travels as its client, its function and its options."""

    __name__: str
    __qualname__: str
    #: The object of a bound method comes last.
    _bound: tuple[Any, ...]
    _own_carrier: Callable[[], _Parcel] | None

    def _remaking(self) -> tuple[Callable[..., Picklable], tuple[Any, ...]]:
        """Return a function that makes an equal cached function, and its arguments."""
        raise NotImplementedError

    def __reduce__(self) -> str | tuple[Any, ...]:
        if self._bound:
            return getattr, (self._bound[-1], self.__name__)
        module: Any = sys.modules.get(self.__module__)
        has_name = reduce(lambda outer, part: getattr(outer, part, None), self.__qualname__.split("."), module) is self
        if has_name and self.__module__ not in MAIN_NAMES:
            return self.__qualname__
        # The content comes as state, after the empty object, because a recursive function refers to that object.
        return _empty, (type(self),), self._carrier if has_name else _Parcel(self)

    def __setstate__(self, state: _Parcel | Callable[[], _Parcel]) -> None:
        vars(self).update(vars((state() if callable(state) else state).function))

    @property
    def _carrier(self) -> Callable[[], _Parcel]:
        """A plain function that stands for one of a script, so that the pickler decides how it travels.

        pickle sends its name, which the workers of multiprocessing find. cloudpickle sends its content.
        """
        if self._own_carrier is None:
            parcel = _Parcel(self)
            carrier = self._own_carrier = lambda: parcel
            carrier.__module__, carrier.__qualname__ = self.__module__, f"{self.__qualname__}._carrier"
        return self._own_carrier

    def __copy__(self) -> Self:
        return self

    def __deepcopy__(self, memo: dict[int, Any]) -> Any:
        return getattr(copy.deepcopy(self._bound[-1], memo), self.__name__) if self._bound else self


class _Parcel:
    """Holds a cached function, and is pickled as the parts of that."""

    def __init__(self, function: Picklable) -> None:
        self.function = function

    def __reduce__(self) -> tuple[Any, ...]:
        return _parcel_of, self.function._remaking()


def _parcel_of(make: Callable[..., Picklable], arguments: tuple[Any, ...]) -> _Parcel:
    return _Parcel(make(*arguments))


def _empty(kind: type) -> Any:
    return object.__new__(kind)
