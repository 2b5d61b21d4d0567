"""PFADD, PFCOUNT and PFMERGE. A HyperLogLog is a string that estimates how many different items were added to it."""

from functools import partial

from quorumcache.gateway.redis.execution.table import ALL_KEYS, ONE_KEY, CommandCall, atomic
from quorumcache.gateway.redis.protocol.encoding import OK
from quorumcache.redis_store.keyspace.keys import Keys
from quorumcache.redis_store.structures.hyperloglog import REGISTERS, add, estimate, pack, unpack

_command = partial(atomic, group="hyperloglog")


def _merged(keys: Keys, names: list[bytes]) -> bytearray:
    stored = (unpack(data) for data in map(keys.string, dict.fromkeys(names)) if data is not None)
    merged = next(stored, bytearray(REGISTERS))
    for registers in stored:
        merged = bytearray(map(max, merged, registers, strict=False))
    return merged


def _save(keys: Keys, key: bytes, registers: bytearray) -> None:
    keys.change_string(key, pack(registers))
    keys.notify("pfadd", key)


@_command("pfadd", -2, "write denyoom fast", ONE_KEY, summary="Adds items to a HyperLogLog.")
def pfadd(call: CommandCall, keys: Keys) -> int:
    _, key, *items = call.arguments
    registers = _merged(keys, [key])
    before = registers.copy()
    for item in items:
        add(registers, item)
    if registers == before and keys.kind(key):
        return 0
    _save(keys, key, registers)
    return 1


@_command("pfcount", -2, "readonly", ALL_KEYS, summary="Estimates the number of different items in HyperLogLogs.")
def pfcount(call: CommandCall, keys: Keys) -> int:
    return estimate(_merged(keys, call.arguments[1:]))


@_command("pfmerge", -2, "write denyoom", ALL_KEYS, summary="Adds the items of other HyperLogLogs to the first.")
def pfmerge(call: CommandCall, keys: Keys) -> object:
    _save(keys, call.arguments[1], _merged(keys, call.arguments[1:]))
    return OK
