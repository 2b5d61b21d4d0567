"""String commands that read, or that write without regard to the present value."""

from __future__ import annotations

from typing import Final

from quorumcache.client.pipeline import ReadSlot, WriteSlot
from quorumcache.client.redis_data.database import Steps, check_written, needs_exact
from quorumcache.client.redis_data.errors import WRONG_TYPE, Fault
from quorumcache.core.model import DELETE
from quorumcache.gateway.redis.commands.strings import (
    REPLY_BYTES_MAX,
    SET_FLAGS,
    TOO_MANY_BYTES,
    options_of,
    pairs_of,
    setex_ms,
    substring,
)
from quorumcache.gateway.redis.execution.dispatch import REPLIES_BYTES_MAX, TOO_MUCH
from quorumcache.gateway.redis.execution.table import Call, plain
from quorumcache.gateway.redis.protocol.encoding import OK
from quorumcache.gateway.redis.protocol.numbers import integer, option_ms

_READ_AT_ONCE: Final = 64


@plain("get")
def get(call: Call) -> Steps:
    """Return the string under a key, or None if the key does not exist. Raises Fault WRONGTYPE."""
    database, key = call.database, call.arguments[1]
    slot = database.string_slot(key)
    (outcome,) = (yield [ReadSlot(slot)]) if call.outcome is None else [call.outcome]
    value = database.string_in(slot, outcome)
    if value is not None and database.is_exact:
        call.session.gateway.executor.eviction.use(slot)
    if value is None and database.other_kind_in(outcome) is not None:
        raise Fault(WRONG_TYPE)
    if value is None and database.collections:
        (other,) = yield from database.look_up_collections([key], (yield database.probes(key)))
        if other.kind is not None:
            raise Fault(WRONG_TYPE)
    return value


def write_strings(call: Call, items: dict[bytes, bytes], at_ms: int | None) -> Steps:
    """Set keys, whatever their present values. `at_ms` is when they expire, or None for never."""
    database, deadlines = call.database, call.deadlines or {}
    parts: list[ReadSlot | WriteSlot] = []
    for key, value in items.items():
        when_ms = deadlines.get(key, at_ms)
        if when_ms is None:
            expires_at_us = database.default_expiry_us()
        elif when_ms <= database.now_ms:
            parts.append(WriteSlot(database.strings, database.string_slot(key), DELETE))
            continue
        else:
            expires_at_us = database.expires_at_us(when_ms)
        parts.append(database.put_string(key, value, expires_at_us))
    probes = [probe for key in items for probe in database.probes(key)]
    if database.adopts:
        # Fields go first, because they would reappear when a string ends that only hides them.
        yield from database.remove_others(list(items), (yield probes))
        check_written((yield parts))
        return OK
    outcomes = yield [*parts, *probes]
    check_written(outcomes[: len(items)])
    yield from database.remove_others(list(items), outcomes[len(items) :])
    return OK


@plain("mget")
def mget(call: Call) -> Steps:
    database, keys = call.database, call.arguments[1:]
    values: list[bytes | None] = []
    size = 0
    for at in range(0, len(keys), _READ_AT_ONCE):
        slots = [database.string_slot(key) for key in keys[at : at + _READ_AT_ONCE]]
        outcomes = yield [ReadSlot(slot) for slot in slots]
        for slot, outcome in zip(slots, outcomes, strict=True):
            value = database.string_in(slot, outcome)
            values.append(value)
            size += len(value or b"")
            call.session.read_bytes += len(value or b"")
        if size > REPLY_BYTES_MAX:
            raise Fault(TOO_MANY_BYTES)
        if call.session.read_bytes > REPLIES_BYTES_MAX:
            raise Fault(TOO_MUCH)
    return values


@plain("strlen")
def strlen(call: Call) -> Steps:
    return len((yield from get(call)) or b"")


@plain("getrange", "substr")
def getrange(call: Call) -> Steps:
    start, end = map(integer, call.arguments[2:])
    return substring((yield from get(call)) or b"", start, end)


@plain("getex")
def getex(call: Call) -> Steps:
    if any(options_of(call.arguments[2:], (b"PERSIST",))):
        raise needs_exact("GETEX")
    return (yield from get(call))


@plain("set")
def set_(call: Call) -> Steps:
    _, key, value, *words = call.arguments
    flags, expiry = options_of(words, SET_FLAGS)
    at_ms = option_ms("set", *expiry, call.database.now_ms) if expiry else None
    if flags:
        raise needs_exact(f"SET with {flags[0].decode()}")
    return (yield from write_strings(call, {key: value}, at_ms))


@plain("setex", "psetex")
def setex(call: Call) -> Steps:
    _, key, _, value = call.arguments
    return (yield from write_strings(call, {key: value}, setex_ms(call, call.database.now_ms)))


@plain("mset")
def mset(call: Call) -> Steps:
    return (yield from write_strings(call, dict(pairs_of(call, 1)), None))
