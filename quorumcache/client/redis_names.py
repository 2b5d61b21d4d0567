"""Tells a user who calls a method of redis-py on a client what to write instead."""

from __future__ import annotations

from typing import Any, Final

#: By the name in redis-py. The reference shows this table. `exact` is a client of an exact namespace.
INSTEAD: Final = {
    "mget": "client.get_many(keys)",
    "mset": "client.set_many(items)",
    "setex": "client.set(key, value, ttl=seconds)",
    "setnx": "exact.add(key, value)",
    "expire": "client.touch(key, ttl)",
    "persist": "client.touch(key, math.inf)",
    "unlink": "client.delete_many(keys)",
    "scan_iter": "client.keys(pattern=pattern)",
    "flushdb": "client.clear()",
    "incrby": "exact.incr(key, amount)",
    "decr": "exact.incr(key, -1)",
    "decrby": "exact.incr(key, -amount)",
    "pipeline": "exact.transaction()",
    "sadd": "client.set_(key).add(member)",
    "srem": "client.set_(key).remove(member)",
    "smembers": "client.set_(key).members()",
    "sismember": "client.set_(key).contains(member)",
    "scard": "client.set_(key).size()",
    "hset": "client.map_(key).set(name, value)",
    "hget": "client.map_(key).get(name)",
    "hmget": "client.map_(key).get_many(names)",
    "hgetall": "client.map_(key).items()",
    "hdel": "client.map_(key).remove(name)",
}
#: The same for the arguments of `set`, which Python itself refuses.
INSTEAD_OF_ARGUMENTS: Final = {
    "set(key, value, ex=seconds)": INSTEAD["setex"],
    "set(key, value, nx=True)": INSTEAD["setnx"],
}
#: These need data types or messages that only the Redis gateway has.
ONLY_IN_GATEWAY: Final = ("lpush", "rpush", "zadd", "publish")


def missing_attribute(client: object, name: str) -> Any:
    """Be the `__getattr__` of a client. Raises AttributeError, unless a later base class has a `__getattr__` too."""
    owners = (kind for kind in type(client).__mro__ if vars(kind).get("__getattr__") is missing_attribute)
    owner = next(owners, object)  # A tracer may have wrapped this function.
    if (inherited := getattr(super(owner, client), "__getattr__", None)) is not None:
        return inherited(name)
    if name in ONLY_IN_GATEWAY:
        advice = "use redis-py with `quorumcache gateway`"
    elif name in INSTEAD:
        advice = f"write {INSTEAD[name]}"
        if INSTEAD[name].startswith("exact."):
            advice += ', with exact = client.namespace("exact")'
    else:
        return object.__getattribute__(client, name)  # This raises the usual error, or that of a property.
    # With `name=None`, Python adds no guess of its own.
    raise AttributeError(f"{type(client).__name__!r} object has no attribute {name!r}: {advice}", name=None)
