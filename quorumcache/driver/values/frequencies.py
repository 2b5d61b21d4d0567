"""Turns the `freq` of an index of pandas into JSON's types, and back.

Most have a name, such as "MS". Any other is its class and its arguments, as with a calendar of holidays.
"""

import sys
from contextlib import suppress
from datetime import timedelta
from typing import Any, Final

_MICROSECOND: Final = timedelta(microseconds=1)


def form_of_freq(index: Any) -> str | list[Any] | None:
    """Return the form from which `with_freq` restores the `freq` of `index`. Raises ValueError if there is none."""
    if index.dtype.kind not in "Mm" or (freq := getattr(index, "freq", None)) is None:
        return None
    bare = type(index)(index, freq=None)
    with suppress(ValueError, TypeError):
        if _is_same(with_freq(bare, freq.freqstr).freq, freq):
            return str(freq.freqstr)
    with suppress(ValueError, TypeError):
        form = [type(freq).__name__, freq.n, freq.normalize, _arguments_of(freq)]
        if _is_same(with_freq(bare, form).freq, freq):
            return form
    raise ValueError(f"the freq of its index, a {type(freq).__name__}, would change. Set index.freq = None")


def with_freq(index: Any, form: Any) -> Any:
    """Return `index` with the `freq` of this form. Raises ValueError or TypeError if that does not fit its times."""
    if form is None:
        return index
    return type(index)(index, freq=_freq_in(*form) if type(form) is list else str.__str__(form))


def _arguments_of(freq: Any) -> dict[str, Any]:
    number = sys.modules["numpy"].number
    arguments = {name: value.item() if isinstance(value, number) else value for name, value in freq.kwds.items()}
    if arguments.pop("calendar", None) is not None:
        arguments["holidays"] = list(map(str, arguments["holidays"]))
    if "offset" in arguments:
        arguments["offset"] //= _MICROSECOND
    for name in arguments.keys() & {"start", "end"}:
        arguments[name] = [f"{time:%H:%M}" for time in arguments[name]]
    return arguments


def _freq_in(name: Any, count: Any, normalizes: Any, arguments: Any) -> Any:
    """Return the `freq` for another writer's form. It can name only a class of `pandas.offsets`, with plain values."""
    offsets = sys.modules["pandas"].offsets
    if name not in offsets.__all__ or type(count) is not int or type(arguments) is not dict:
        raise ValueError("its index has an unknown freq")
    for value in arguments.values():
        items = value if type(value) is list else [value]
        if not all(type(item) in (int, float, str) for item in items):
            raise ValueError("the freq of its index has an unknown argument")
    if "offset" in arguments:
        arguments = arguments | {"offset": arguments["offset"] * _MICROSECOND}
    return getattr(offsets, name)(n=count, normalize=normalizes is True, **arguments)


def _is_same(back: Any, freq: Any) -> bool:
    """pandas does not compare the calendars, although they decide which days count."""
    days = [[*each.calendar.weekmask, *each.calendar.holidays] for each in (back, freq) if "calendar" in each.kwds]
    return type(back) is type(freq) and back == freq and days[:1] == days[1:]
