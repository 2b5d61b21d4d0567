"""The time that light takes in a fibre along the great circle between two places. Real cables are longer."""

import math
from collections.abc import Mapping
from typing import Any, Final

#: The value of the setting `latencies` that asks for these times.
FIBRE: Final = "fibre"
_EARTH_RADIUS_KM: Final = 6371
#: Two thirds of the speed of light in a vacuum.
_KM_PER_MS: Final = 200


def position_of(place: Mapping[str, Any]) -> tuple[float, float] | None:
    """Return the latitude and the longitude among the attributes of a place in radians, or None."""
    given = {str(name).lower(): value for name, value in place.items()}
    try:
        latitude = float(given.get("latitude", given.get("lat", "")))
        longitude = float(given.get("longitude", given.get("lon", "")))
    except TypeError, ValueError:
        return None
    return (math.radians(latitude), math.radians(longitude)) if abs(latitude) <= 90 and abs(longitude) <= 360 else None


def fibre_round_trip_ms(here: Mapping[str, Any], there: Mapping[str, Any]) -> float | None:
    """Return the round trip between the places with these attributes, or None if one has no position."""
    if (start := position_of(here)) is None or (end := position_of(there)) is None:
        return None
    north, east = (math.sin((b - a) / 2) ** 2 for a, b in zip(start, end, strict=True))
    angle = 2 * math.asin(min(1, math.sqrt(north + math.cos(start[0]) * math.cos(end[0]) * east)))
    return round(2 * angle * _EARTH_RADIUS_KM / _KM_PER_MS, 3)
