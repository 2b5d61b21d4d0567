"""A user's program that makes each call as the first one of a process: `python first_calls.py KIND OPTIONS LIFE`.

It forks once for each call, whose key is the call's name. The processes stay until the standard input ends.
"""

import asyncio
import inspect
import json
import os
import sys
import traceback
from collections.abc import Callable
from typing import Any

from quorumcache import Client, SyncClient
from quorumcache.frameworks import django, entries, flask

#: On a busy machine, a first call can take longer than the default of `cache_timeout`.
PATIENT: dict[str, Any] = {"ttl": 600, "cache_timeout": 60}

#: The name of a call -> the namespace of its key, the key's value before, and the call. Each leaves the value 1.
CLIENT_CALLS: dict[str, tuple[str, Any, Callable[[Any, str], Any]]] = {
    "set": ("default", None, lambda cache, key: cache.set(key, 1, ttl=600)),
    "set_many": ("default", None, lambda cache, key: cache.set_many({key: 1}, ttl=600)),
    "touch": ("default", 1, lambda cache, key: cache.touch(key, 600)),
    "get_or_set": ("default", None, lambda cache, key: cache.get_or_set(key, lambda: 1, **PATIENT)),
    "locked": ("default", None, lambda cache, key: cache.get_or_set(key, lambda: 1, lock="exact", **PATIENT)),
    "background": ("default", None, lambda cache, key: cache.get_or_set(key, lambda: 1, background=True, **PATIENT)),
    "cached": ("exact", None, lambda cache, key: cache.cached(lambda: 1, key=key, **PATIENT)()),
    "near": ("default", None, lambda cache, key: cache.near().set(key, 1, ttl=600)),
    "add": ("exact", None, lambda cache, key: cache.add(key, 1, ttl=600)),
    "cas": ("exact", 0, lambda cache, key: cache.cas(key, 0, 1, ttl=600)),
    "incr": ("exact", None, lambda cache, key: cache.incr(key, ttl=600)),
    "update": ("exact", 0, lambda cache, key: cache.update(key, lambda old: old + 1, ttl=600)),
    "transact": ("exact", None, lambda cache, key: cache.transact(lambda t: t.set(key, 1, 600))),
    "counter": ("counters", None, lambda cache, key: cache.counter(key, ttl=600).add()),
    "outbox": ("counters", None, lambda cache, key: cache.outbox(key).counter(key, ttl=600).add()),
}
BACKEND_CALLS: dict[str, tuple[str, Any, Callable[[Any, str], Any]]] = {
    "set": ("default", None, lambda cache, key: cache.set(key, 1, 600)),
    "set_many": ("default", None, lambda cache, key: cache.set_many({key: 1}, 600)),
    "add": ("default", None, lambda cache, key: cache.add(key, 1, 600)),
}
CALLS = {
    "Client": CLIENT_CALLS,
    "SyncClient": CLIENT_CALLS,
    "Django": BACKEND_CALLS
    | {
        "touch": ("default", 1, lambda cache, key: cache.touch(key, 600)),
        "get_or_set": ("default", None, lambda cache, key: cache.get_or_set(key, lambda: 1, 600)),
        "aget_or_set": ("default", None, lambda cache, key: cache.aget_or_set(key, lambda: 1, 600)),
    },
    "Flask": BACKEND_CALLS | {"inc": ("default", None, lambda cache, key: cache.inc(key))},
}


def cache_of(kind: str, **options: Any) -> Any:
    """Return a client or a backend, as a module of an application makes it."""
    if kind == "Django":
        return django.QuorumCache("", {"OPTIONS": options, "KEY_FUNCTION": lambda key, *_: key})
    if kind == "Flask":
        return flask.QuorumCache(key_prefix="", default_timeout=600, **options)
    return {"Client": Client, "SyncClient": SyncClient}[kind](serializer="json", **options)


async def _settled(result: Any) -> None:
    if inspect.isawaitable(result):
        await result


async def _first_call(cache: Any, life: str, key: str, space: str, call: Callable[[Any, str], Any], done: int) -> None:
    if life == "with":
        await _settled(cache.__aenter__() if isinstance(cache, Client) else cache.__enter__())
    await _settled(call(cache if space == "default" else cache.namespace(space), key))
    os.close(done)
    await asyncio.to_thread(os.read, 0, 1)


def main(kind: str, options: str, life: str) -> None:
    entries._LOADING = entries._LOADING._replace(cache_timeout=PATIENT["cache_timeout"])
    inherited = cache_of(kind, **json.loads(options)) if life == "fork" else None
    if inherited is not None:
        asyncio.run(_settled(inherited.get("settings")))
    for key, (space, _, call) in CALLS[kind].items():
        waiting, done = os.pipe()
        if not os.fork():
            try:
                asyncio.run(
                    _first_call(inherited or cache_of(kind, **json.loads(options)), life, key, space, call, done)
                )
            except Exception:  # noqa: BLE001 - the test reads it
                traceback.print_exc()
            os._exit(0)
        os.close(done)
        os.read(waiting, 1)  # One call after the other, so that they do not compete for the CPU.
    for _ in CALLS[kind]:
        os.wait()


if __name__ == "__main__":
    main(*sys.argv[1:])
