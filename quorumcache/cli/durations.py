"""Options that take a duration: a bare number, or text such as `10m` as in Python."""

import math
from typing import Any, Final

import typer

from quorumcache.errors import InvalidValue

_IN_A_SECOND: Final = {"seconds": 1, "milliseconds": 1000}


def duration_option(
    *, unit: str = "seconds", is_whole: bool = False, min: float | None = None, max: float | None = None, **more: Any
) -> Any:
    """Return a `typer.Option` whose value is a number of `unit`. A bare number has that unit too."""

    def parse(given: object) -> float:
        number = _number_in(str(given), unit)
        # Typer leaves the bounds to a parser.
        if (min is not None and not number >= min) or (max is not None and not number <= max):
            bounds = f"at least {min}" if max is None else f"from {min} to {max}"
            raise typer.BadParameter(f"{str(given)[:80]} is out of range: give {bounds} {unit}")
        if is_whole and not (math.isfinite(number) and number == int(number)):
            raise typer.BadParameter(f"{str(given)[:80]} is not a whole number of {unit}")
        return int(number) if is_whole else number

    return typer.Option(parser=parse, metavar="DURATION", min=min, max=max, **more)


def _number_in(text: str, unit: str) -> float:
    try:
        return float(text)
    except ValueError:
        from quorumcache.driver.values.arguments import seconds_of

    try:
        return round(seconds_of(text, "it", or_zero=True) * _IN_A_SECOND[unit], 6)
    except InvalidValue:
        raise typer.BadParameter(
            f"{text[:80]!r} is no duration: give {unit}, or text like 500ms, 10m or 1h30m"
        ) from None
