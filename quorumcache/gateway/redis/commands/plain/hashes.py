"""Hash commands, and functions that set commands share.

If hashes have a namespace of type map, each field is written by itself, so concurrent writes of other fields are kept.
"""

import random

from quorumcache.core.client.fields.generations import only_if_present
from quorumcache.core.client.outcome import Missed
from quorumcache.core.model import DELETE
from quorumcache.core.types.ranges import COUNT, Range
from quorumcache.driver.runtime.requests import ReadSlot
from quorumcache.gateway.redis.commands.hashes import random_count, random_reply
from quorumcache.gateway.redis.commands.picking import SCANNED_MIN, random_positions, scan_options
from quorumcache.gateway.redis.commands.strings import pairs_of
from quorumcache.gateway.redis.execution.table import ALL_FIELDS, ONE_FIELD, PAIRS, CommandCall, plain
from quorumcache.gateway.redis.protocol.encoding import OK
from quorumcache.gateway.redis.protocol.numbers import integer
from quorumcache.redis_store.database import Database, Entry, Steps, check_written
from quorumcache.redis_store.errors import ErrorReply
from quorumcache.redis_store.globs import Glob
from quorumcache.redis_store.whole_values import HASH


def check_collections(database: Database, kind: str) -> None:
    """Raise ErrorReply if the database cannot store this type."""
    if kind not in database.collections:
        what = "hashes" if kind == HASH else "sets"
        raise ErrorReply(f"ERR database {database.number} has no namespace for {what}")


def read_names(database: Database, kind: str, key: bytes, names: list[bytes]) -> Steps:
    """Return the entry of each named field or member, or None if it does not exist. Raises ErrorReply WRONGTYPE."""
    check_collections(database, kind)
    wanted = list(dict.fromkeys(names))
    probes = database.probes(key, but=kind)
    outcomes = yield [
        ReadSlot(database.string_slot(key)),
        *probes,
        *(ReadSlot(database.name_slot(kind, key, name)) for name in wanted),
    ]
    others = 1 + len(probes)
    yield from database.refuse_others(key, kind, outcomes[0], outcomes[1:others])
    found = {name: database.entry_in(outcome) for name, outcome in zip(wanted, outcomes[others:], strict=True)}
    return [found[name] for name in names]


def read_all(database: Database, kind: str, key: bytes) -> Steps:
    """Return all fields or members by name. Raises ErrorReply WRONGTYPE."""
    check_collections(database, kind)
    found = database.names_in((yield from _read(database, kind, key, database.base_slot(kind, key))))
    return {name: found[name] for name in sorted(found)}


def count_all(database: Database, kind: str, key: bytes) -> Steps:
    """Return the number of fields or members, without reading them. Raises ErrorReply WRONGTYPE."""
    check_collections(database, kind)
    outcome = yield from _read(database, kind, key, COUNT.slot(database.base_slot(kind, key)))
    return outcome.count if database.is_there(outcome) else 0


def read_page(call: CommandCall, kind: str, limit: int) -> Steps:
    """Return the next cursor and some fields or members by name, for HSCAN and SSCAN. Raises ErrorReply."""
    database = call.database
    key = call.arguments[1]
    word = call.arguments[2]
    if word == b"0":
        here = Range.first_page((yield from count_all(database, kind, key)), limit)
    else:
        try:
            here = Range.at(integer(word))
        except ValueError:
            raise ErrorReply("ERR invalid cursor") from None
    outcome = yield from _read(database, kind, key, here.slot(database.base_slot(kind, key)))
    if database.is_there(outcome) and outcome.fields is None:
        return b"0", (yield from read_all(database, kind, key))
    return b"%d" % here.cursor, database.names_in(outcome)


def _read(database: Database, kind: str, key: bytes, slot: bytes) -> Steps:
    """Read a hash or set, or a range of it. Raises ErrorReply WRONGTYPE if the key has another type."""
    probes = database.probes(key, but=kind)
    string, *others, outcome = yield [ReadSlot(database.string_slot(key)), *probes, ReadSlot(slot)]
    yield from database.refuse_others(key, kind, string, others)
    return outcome


def put_names(call: CommandCall, kind: str, items: dict[bytes, bytes]) -> Steps:
    """Write fields or members of the key. Return how many did not exist when they were read."""
    database = call.database
    key = call.arguments[1]
    check_collections(database, kind)
    writes = [database.put_name(kind, key, name, value) for name, value in items.items()]
    before = yield from read_names(database, kind, key, list(items))
    check_written((yield writes))
    return before.count(None)


def remove_names(call: CommandCall, kind: str, names: list[bytes]) -> Steps:
    """Remove fields or members of the key. Return how many existed when they were read."""
    database = call.database
    key = call.arguments[1]
    wanted = list(dict.fromkeys(names))
    before = yield from read_names(database, kind, key, wanted)
    space = database.collections[kind]
    outcomes = yield [
        space.write_request(database.name_slot(kind, key, name), DELETE, details=only_if_present)
        for name, entry in zip(wanted, before, strict=True)
        if entry is not None
    ]
    check_written(each for each in outcomes if type(each) is not Missed)  # A miss: the key has ended meanwhile.
    return len(wanted) - before.count(None)


def chosen(names: list[bytes], count: int) -> list[bytes]:
    """Return random names, as `random_positions` picks them. Raises ErrorReply."""
    return [names[at] for at in random_positions(random.Random(), len(names), count)]


def _value(database: Database, entry: Entry | None) -> bytes | None:
    return None if entry is None else database.value_of(HASH, entry)


@plain("hset", fields=PAIRS)
def hset(call: CommandCall) -> Steps:
    return (yield from put_names(call, HASH, dict(pairs_of(call, 2))))


@plain("hmset", fields=PAIRS)
def hmset(call: CommandCall) -> Steps:
    yield from put_names(call, HASH, dict(pairs_of(call, 2)))
    return OK


@plain("hget", fields=ONE_FIELD)
def hget(call: CommandCall) -> Steps:
    (entry,) = yield from read_names(call.database, HASH, call.arguments[1], call.arguments[2:])
    return _value(call.database, entry)


@plain("hmget", fields=ALL_FIELDS)
def hmget(call: CommandCall) -> Steps:
    entries = yield from read_names(call.database, HASH, call.arguments[1], call.arguments[2:])
    return [_value(call.database, entry) for entry in entries]


@plain("hgetall")
def hgetall(call: CommandCall) -> Steps:
    found = yield from read_all(call.database, HASH, call.arguments[1])
    return {name: _value(call.database, entry) for name, entry in found.items()}


@plain("hkeys")
def hkeys(call: CommandCall) -> Steps:
    return list((yield from read_all(call.database, HASH, call.arguments[1])))


@plain("hvals")
def hvals(call: CommandCall) -> Steps:
    found = yield from read_all(call.database, HASH, call.arguments[1])
    return [_value(call.database, entry) for entry in found.values()]


@plain("hlen")
def hlen(call: CommandCall) -> Steps:
    return (yield from count_all(call.database, HASH, call.arguments[1]))


@plain("hexists", fields=ONE_FIELD)
def hexists(call: CommandCall) -> Steps:
    (entry,) = yield from read_names(call.database, HASH, call.arguments[1], call.arguments[2:])
    return int(entry is not None)


@plain("hstrlen", fields=ONE_FIELD)
def hstrlen(call: CommandCall) -> Steps:
    (entry,) = yield from read_names(call.database, HASH, call.arguments[1], call.arguments[2:])
    return len(_value(call.database, entry) or b"")


@plain("hdel", fields=ALL_FIELDS)
def hdel(call: CommandCall) -> Steps:
    return (yield from remove_names(call, HASH, call.arguments[2:]))


@plain("hrandfield")
def hrandfield(call: CommandCall) -> Steps:
    options = call.arguments[2:]
    count = random_count(options)
    found = yield from read_all(call.database, HASH, call.arguments[1])
    return random_reply(options, [(name, _value(call.database, found[name])) for name in chosen(list(found), count)])


@plain("hscan")
def hscan(call: CommandCall) -> Steps:
    options = scan_options(call.arguments[3:], b"NOVALUES")
    cursor, found = yield from read_page(call, HASH, max(options.limit, SCANNED_MIN))
    names = list(filter(Glob(options.pattern).matches, found))
    if not options.has_values:
        return [cursor, names]
    return [cursor, [word for name in names for word in (name, _value(call.database, found[name]))]]
