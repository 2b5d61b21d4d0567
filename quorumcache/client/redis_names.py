"""Tells a user who calls a method of redis-py, or of another library, on a client what to write instead."""

from collections.abc import Iterable
from typing import Any, Final, NoReturn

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
#: The same for the names of etcd's clients, Flask-Caching and diskcache.
INSTEAD_OF_OTHERS: Final = {
    "put": "client.set(key, value)",
    "get_prefix": "client.get_many(keys), with the keys of client.keys(prefix)",
    "watch_prefix": "client.watch(prefix)",
    "memoize": "@client.cached(ttl=seconds)",
}
#: The same for redis-py's keywords, by the name of the method.
INSTEAD_OF_KEYWORDS: Final = {
    "set": {
        "ex": INSTEAD["setex"],
        "px": "client.set(key, value, ttl=milliseconds / 1000)",
        "exat": "client.set(key, value, ttl=unix_s - time.time())",
        "pxat": "client.set(key, value, ttl=unix_ms / 1000 - time.time())",
        "nx": INSTEAD["setnx"],
        **dict.fromkeys(("xx", "ifeq"), "exact.cas(key, expected, value)"),
        **dict.fromkeys(("get", "keepttl"), "exact.update(key, function)"),
    },
    "incr": {"amount": INSTEAD["incrby"]},
    "scan": {"match": "client.scan(pattern=pattern)", "count": "client.scan(limit=count)"},
    "lock": {
        "timeout": "client.lock(key, ttl=seconds)",
        "blocking_timeout": "client.lock(key, ttl, wait=seconds)",
        "blocking": "client.lock(key, ttl, wait=0)",
    },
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
    elif ours := INSTEAD.get(name) or INSTEAD_OF_OTHERS.get(name):
        advice = _advice_for(ours)
    else:
        return object.__getattribute__(client, name)  # This raises the usual error, or that of a property.
    # With `name=None`, Python adds no guess of its own.
    raise AttributeError(f"{type(client).__name__!r} object has no attribute {name!r}: {advice}", name=None)


def refuse_keywords(method: str, keywords: Iterable[str]) -> NoReturn:
    """Raise TypeError as Python does, with advice for each keyword of redis-py. `method` lacks all `keywords`."""
    known = INSTEAD_OF_KEYWORDS[method]
    advice = "".join(f". For {name}=, {_advice_for(known[name])}" for name in keywords if name in known)
    raise TypeError(f"{method}() got an unexpected keyword argument {next(iter(keywords))!r}{advice}")


def _advice_for(ours: str) -> str:
    return f"write {ours}" + (', with exact = client.namespace("exact")' if ours.startswith("exact.") else "")
