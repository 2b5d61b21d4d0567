"""Commands that add places, and return their positions and distances."""

from functools import partial
from typing import Final

from quorumcache.gateway.redis.commands.geo import grid
from quorumcache.gateway.redis.commands.geo.grid import GeoPosition
from quorumcache.gateway.redis.commands.sorted_sets import open_sorted, zadd
from quorumcache.gateway.redis.execution.table import ONE_KEY, CommandCall, atomic
from quorumcache.gateway.redis.protocol.encoding import NULL_ARRAY
from quorumcache.gateway.redis.protocol.numbers import double
from quorumcache.gateway.redis.protocol.words import Words
from quorumcache.redis_store.errors import SYNTAX, ErrorReply
from quorumcache.redis_store.keyspace.keys import Keys

_UNITS_M: Final = {b"m": 1.0, b"km": 1000.0, b"ft": 0.3048, b"mi": 1609.34}
_command = partial(atomic, keys=ONE_KEY, group="geo")


def take_position(words: Words) -> GeoPosition:
    """Read a longitude and a latitude."""
    position = GeoPosition(double(words.take()), double(words.take()))
    if abs(position.longitude) > grid.LONGITUDE_MAX or abs(position.latitude) > grid.LATITUDE_MAX:
        raise ErrorReply(f"ERR invalid longitude,latitude pair {position.longitude:f},{position.latitude:f}")
    return position


def take_unit_m(words: Words) -> float:
    """Read a unit, and return its length."""
    if (unit_m := _UNITS_M.get(words.take().lower())) is None:
        raise ErrorReply("ERR unsupported unit provided. please use M, KM, FT, MI")
    return unit_m


def distance_text(distance: float) -> bytes:
    """Return a distance with four decimal places."""
    return b"%d.%04d" % divmod(round(distance * 10_000), 10_000)


def _positions(keys: Keys, key: bytes, members: list[bytes]) -> list[GeoPosition | None]:
    scores = open_sorted(keys, key)[1].scores(members)
    return [grid.position_of(scores[member]) if member in scores else None for member in members]


@_command("geoadd", -5, "write denyoom", summary="Adds places, or moves them.")
def geoadd(call: CommandCall, keys: Keys) -> object:
    words = Words(call.arguments[2:])
    options = set()
    while words and words[0].upper() in (b"NX", b"XX", b"CH"):
        options.add(words.take().upper())
    if len(words) % 3 or {b"NX", b"XX"} <= options:
        raise ErrorReply(SYNTAX)
    arguments = [*call.arguments[:2], *options]
    while words:
        arguments += (b"%d" % grid.score_of(take_position(words)), words.take())
    return zadd(call._replace(arguments=arguments), keys)


@_command("geopos", -2, "readonly", summary="Returns the longitudes and latitudes of places.")
def geopos(call: CommandCall, keys: Keys) -> object:
    return [list(each) if each else NULL_ARRAY for each in _positions(keys, call.arguments[1], call.arguments[2:])]


@_command("geohash", -2, "readonly", summary="Returns the geohashes of places.")
def geohash(call: CommandCall, keys: Keys) -> object:
    return [each and grid.geohash_of(each) for each in _positions(keys, call.arguments[1], call.arguments[2:])]


@_command("geodist", -4, "readonly", summary="Returns the distance between two places.")
def geodist(call: CommandCall, keys: Keys) -> object:
    if len(call.arguments) > 5:
        raise ErrorReply(SYNTAX)
    unit_m = take_unit_m(Words(call.arguments[4:] or [b"m"]))
    one, other = _positions(keys, call.arguments[1], call.arguments[2:4])
    return distance_text(grid.distance_m(one, other) / unit_m) if one and other else None
