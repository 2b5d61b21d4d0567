"""GEOSEARCH and the older GEORADIUS commands, which find the places in a circle or a box."""

from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from quorumcache.gateway.redis.commands.geo.grid import Area, GeoPosition, distance_m, position_of
from quorumcache.gateway.redis.commands.geo.places import distance_text, take_position, take_unit_m
from quorumcache.gateway.redis.commands.paged import TWO_KEYS
from quorumcache.gateway.redis.commands.sorted_sets import open_sorted, store_sorted
from quorumcache.gateway.redis.execution.table import ONE_KEY, CommandCall, atomic
from quorumcache.gateway.redis.protocol.numbers import double, integer
from quorumcache.gateway.redis.protocol.words import Words
from quorumcache.redis_store.errors import SYNTAX, ErrorReply, shown
from quorumcache.redis_store.keyspace.keys import Keys
from quorumcache.redis_store.keyspace.view import NotLoaded
from quorumcache.redis_store.structures.sorted_set import SortedSet

#: The options that add to each place of the reply, in the order of the reply.
_DETAILS: Final = (b"WITHDIST", b"WITHHASH", b"WITHCOORD")
_STORES: Final = (b"STORE", b"STOREDIST")
_command = partial(atomic, group="geo")


class _Place(NamedTuple):
    member: bytes
    score: float
    position: GeoPosition
    #: From the center, in the unit of the search.
    distance: float


@dataclass
class _Search:
    """The arguments of a search in `members`. The methods `take_...` read them."""

    members: SortedSet
    center: GeoPosition = GeoPosition(0.0, 0.0)  # noqa: RUF009 - a tuple
    #: The radius, or the width and the height.
    sizes: list[float] = field(default_factory=list)
    unit_m: float = 1.0
    #: The options that were given, in upper case.
    given: set[bytes] = field(default_factory=set)
    #: None for no order.
    is_descending: bool | None = None
    count: int | None = None
    destination: bytes | None = None
    stores_distances: bool = False

    def take_member(self, words: Words) -> None:
        member = words.take()
        if (score := self.members.scores([member]).get(member)) is not None:
            self.center = position_of(score)
        elif self.members:
            raise ErrorReply("ERR could not decode requested zset member")

    def take_sizes(self, words: Words, *names: str) -> None:
        self.sizes = [double(words.take(), f"ERR need numeric {name}") for name in names]
        if min(self.sizes) < 0:
            raise ErrorReply(f"ERR {' or '.join(reversed(names))} cannot be negative")
        self.unit_m = take_unit_m(words)

    def take_option(self, words: Words, name: str) -> None:
        option = words.take().upper()
        given = self.given
        is_new = name.startswith("geosearch")
        given.add(option)
        if option in (b"ASC", b"DESC"):
            self.is_descending = option == b"DESC"
        elif option == b"COUNT":
            self.count = integer(words.take())
            if self.count <= 0:
                raise ErrorReply("ERR COUNT must be > 0")
        elif option in _STORES and name in ("georadius", "georadiusbymember"):
            self.destination, self.stores_distances = words.take(), option == b"STOREDIST"
        elif option == b"STOREDIST" and name == "geosearchstore":
            self.stores_distances = True
        elif is_new and option == b"FROMMEMBER" and b"FROMLONLAT" not in given:
            self.take_member(words)
        elif is_new and option == b"FROMLONLAT" and b"FROMMEMBER" not in given and len(words) >= 2:
            self.center = take_position(words)
        elif is_new and option == b"BYRADIUS" and b"BYBOX" not in given and len(words) >= 2:
            self.take_sizes(words, "radius")
        elif is_new and option == b"BYBOX" and b"BYRADIUS" not in given and len(words) >= 3:
            self.take_sizes(words, "width", "height")
        elif option not in (*_DETAILS, b"ANY"):
            raise ErrorReply(SYNTAX)

    @property
    def area(self) -> Area:
        is_circle = len(self.sizes) == 1
        reaches_m = [size * self.unit_m / len(self.sizes) for size in self.sizes]
        return Area(self.center, reaches_m[0], reaches_m[-1], is_circle)


def _parse(call: CommandCall, keys: Keys) -> _Search:
    name = call.command.name
    words = Words(call.arguments[1:])
    destination = words.take() if name == "geosearchstore" else None
    search = _Search(open_sorted(keys, words.take())[1], destination=destination)
    if name.startswith("georadiusbymember"):
        search.take_member(words)
        # Redis checks the radius only if the key exists.
        search.take_sizes(words, "radius") if search.members else (words.take(), words.take())
    elif name.startswith("georadius"):
        search.center = take_position(words)
        search.take_sizes(words, "radius")
    while words:
        search.take_option(words, name)
    if search.destination is not None and not search.given.isdisjoint(_DETAILS):
        what = "STORE option in GEORADIUS" if destination is None else "GEOSEARCHSTORE"
        raise ErrorReply(f"ERR {what} is not compatible with WITHDIST, WITHHASH and WITHCOORD options")
    for choice in ("FROMMEMBER or FROMLONLAT", "BYRADIUS and BYBOX") if name.startswith("geosearch") else ():
        if search.given.isdisjoint(choice.encode().split()[::2]):
            raise ErrorReply(f"ERR exactly one of {choice} can be specified for {shown(call.arguments[0])}")
    if b"ANY" in search.given and search.count is None:
        raise ErrorReply("ERR the ANY argument requires COUNT argument")
    return search


def _find(search: _Search) -> list[_Place]:
    members = search.members
    area = search.area
    found = list[_Place]()
    is_loaded = True
    enough = search.count if b"ANY" in search.given else None
    for least, end in area.score_ranges():
        try:
            near = members.range(members.rank(least), members.rank(end))
        except NotLoaded:
            is_loaded = False  # Let the other ranges note their missing pages too, so that all are loaded together.
            continue
        for member, score in near if is_loaded else ():
            if area.contains(position := position_of(score)):
                found.append(_Place(member, score, position, distance_m(area.center, position) / search.unit_m))
                if len(found) == enough:
                    return found
    if not is_loaded:
        raise NotLoaded
    return found


def _radius_keys(words: list[bytes]) -> list[bytes]:
    options = Words(words[6 if words[0].lower() == b"georadius" else 5 :])
    destination = []
    while options:
        if options.take().upper() in _STORES and options:
            destination = [options.take()]
    return [words[1], *destination]


@_command("geosearch", -7, "readonly", ONE_KEY, summary="Returns the places in a circle or a box.")
@_command("geosearchstore", -8, "write denyoom", TWO_KEYS, summary="Stores the result of GEOSEARCH.")
@_command("georadius", -6, "write denyoom", _radius_keys, summary="Finds the places around a position.")
@_command("georadius_ro", -6, "readonly", ONE_KEY, summary="Does GEORADIUS without STORE.")
@_command("georadiusbymember", -5, "write denyoom", _radius_keys, summary="Finds the places around a place.")
@_command("georadiusbymember_ro", -5, "readonly", ONE_KEY, summary="Does GEORADIUSBYMEMBER without STORE.")
def geosearch(call: CommandCall, keys: Keys) -> object:
    search = _parse(call, keys)
    found = _find(search) if search.members else []
    if search.is_descending is not None or (search.count and b"ANY" not in search.given):
        found.sort(key=lambda place: place.distance, reverse=bool(search.is_descending))
    found = found[: search.count]
    if search.destination is not None:
        scores = {place.member: place.distance if search.stores_distances else place.score for place in found}
        event = "geosearchstore" if call.command.name == "geosearchstore" else "georadiusstore"
        return store_sorted(keys, search.destination, scores, event)
    if search.given.isdisjoint(_DETAILS):
        return [place.member for place in found]
    return [_row(place, search.given) for place in found]


def _row(place: _Place, given: set[bytes]) -> list[object]:
    details = distance_text(place.distance), int(place.score), list(place.position)
    return [place.member, *(detail for option, detail in zip(_DETAILS, details, strict=True) if option in given)]
