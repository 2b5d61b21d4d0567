"""Positions as scores, distances, and the ranges of scores that cover an area.

A grid of 2^26 columns and rows covers the map. A score has the bits of the column and the row in turn. So each cell of
a coarser grid is one range of scores. The grid and the size of the earth are Redis's, so data can move between both.
"""

import math
from typing import Final, NamedTuple

LONGITUDE_MAX: Final = 180.0
LATITUDE_MAX: Final = 85.05112878
_EARTH_RADIUS_M: Final = 6372797.560856
_HALF_EQUATOR_M: Final = 20037726.37
_BITS: Final = 26
#: Widens an area, so that rounding cannot put one of its places outside the cells.
_MARGIN_DEGREES: Final = 1e-9
#: Steps to the east and to the north. Redis visits cells in this order, which shows in results that are not sorted.
_AROUND: Final = ((0, 0), (0, 1), (0, -1), (1, 0), (-1, 0), (1, 1), (-1, 1), (1, -1), (-1, -1))
_GEOHASH_DIGITS: Final = b"0123456789bcdefghjkmnpqrstuvwxyz"


class GeoPosition(NamedTuple):
    """A point on the earth, in degrees."""

    longitude: float
    latitude: float


def score_of(position: GeoPosition, latitude_max: float = LATITUDE_MAX) -> int:
    """Return the score of the cell that contains a position."""
    return _interleaved(_index(position.longitude, LONGITUDE_MAX), _index(position.latitude, latitude_max))


def position_of(score: float) -> GeoPosition:
    """Return the middle of a score's cell. Any score has a position, because ZADD may have stored it."""
    bits = f"{int(score) % (1 << 64) if math.isfinite(score) else 0:064b}"
    return GeoPosition(_middle(int(bits[::2], 2), LONGITUDE_MAX), _middle(int(bits[1::2], 2), LATITUDE_MAX))


def geohash_of(position: GeoPosition) -> bytes:
    """Return the standard geohash with 11 characters. As in Redis, the last one is always 0."""
    bits = score_of(position, 90.0)
    return bytes(_GEOHASH_DIGITS[bits >> shift & 31] for shift in range(2 * _BITS - 5, 0, -5)) + b"0"


def distance_m(one: GeoPosition, other: GeoPosition) -> float:
    """Return the distance on a sphere, by the haversine formula."""
    first = math.radians(one.latitude)
    second = math.radians(other.latitude)
    across = math.sin((math.radians(other.longitude) - math.radians(one.longitude)) / 2)
    if not across:
        return _EARTH_RADIUS_M * abs(second - first)
    along = math.sin((second - first) / 2)
    haversine = along * along + math.cos(first) * math.cos(second) * across * across
    return 2 * _EARTH_RADIUS_M * math.asin(min(math.sqrt(haversine), 1.0))


class Area(NamedTuple):
    """A circle or a box. It reaches `east_m` to the east and west, and `north_m` to the north and south."""

    center: GeoPosition
    east_m: float
    north_m: float
    is_circle: bool

    def contains(self, position: GeoPosition) -> bool:
        """Return whether a position is inside. The width of a box counts at the position's latitude."""
        if self.is_circle:
            return distance_m(self.center, position) <= self.east_m
        corner = GeoPosition(self.center.longitude, position.latitude)
        return distance_m(self.center, corner) <= self.north_m and distance_m(position, corner) <= self.east_m

    def score_ranges(self) -> list[tuple[int, int]]:
        """Return ranges that contain the scores of all positions inside. The end of a range does not belong to it."""
        (longitude, latitude), (east, north) = self.center, self._reach_degrees()
        columns = [_index(longitude + step, LONGITUDE_MAX) for step in (-east, 0, east)]
        rows = [_index(_within(latitude + step, LATITUDE_MAX), LATITUDE_MAX) for step in (-north, 0, north)]
        reach_m = self.east_m if self.is_circle else math.hypot(self.east_m, self.north_m)
        level = math.ceil(math.log2(_HALF_EQUATOR_M / min(max(reach_m, 0.1), _HALF_EQUATOR_M))) - 1
        shift = max(_BITS - max(level, 1), 1)  # At the longitude 180, scores are too large for a double's last bit.
        while any(abs((each >> shift) - (some[1] >> shift)) > 1 for some in (columns, rows) for each in some):
            shift += 1
        (left, column, right), (bottom, row, top) = ([each >> shift for each in some] for some in (columns, rows))
        count = 1 << _BITS - shift
        scores = 1 << 2 * shift
        cells: dict[int, None] = {}
        for x, y in ((column + to_east, row + to_north) for to_east, to_north in _AROUND):
            if left <= x <= right and bottom <= y <= top:
                # The longitude 180 has a column of its own, one beyond the last.
                cells |= {_interleaved(each, y): None for each in range(x % count, count + 1, count)}
        return [(cell * scores, (cell + 1) * scores) for cell in cells]

    def _reach_degrees(self) -> tuple[float, float]:
        """Return how far the longitude and the latitude of a position inside can be from those of the center."""
        north = math.degrees(self.north_m / _EARTH_RADIUS_M) + _MARGIN_DEGREES
        narrowest = math.cos(math.radians(min(abs(self.center.latitude) + north, LATITUDE_MAX)))
        sine = math.sin(min(self.east_m / _EARTH_RADIUS_M, math.pi) / 2) / narrowest
        return min(math.degrees(2 * math.asin(min(sine, 1.0))) + _MARGIN_DEGREES, LONGITUDE_MAX), north


def _index(degrees: float, most: float) -> int:
    return math.floor((degrees + most) / (2 * most) * (1 << _BITS))


def _middle(index: int, most: float) -> float:
    low, high = (-most + edge / (1 << _BITS) * (2 * most) for edge in (index, index + 1))
    return _within((low + high) / 2, most)


def _within(degrees: float, most: float) -> float:
    return min(max(degrees, -most), most)


def _interleaved(column: int, row: int) -> int:
    return int(f"{column:b}", 4) << 1 | int(f"{row:b}", 4)  # In base 4, each binary digit takes two bits.
