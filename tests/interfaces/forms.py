"""The forms in which a value can be stored, and the public call that stores each. Add a row for each new form."""

import tempfile
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any, NamedTuple

from quorumcache import Client, DataKeys, WriteBehind
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.types.envelopes import MAGIC
from tests.support.stores import FakeStore

#: What a reader sees of a key.
VALUE, MISS, ERROR = "the value", "a miss", "an error"
SIZES = {"small": 100, "large": (1 << 20) + 100}
SPACES = (NamespaceInfo("default"), NamespaceInfo("exact", "exact"), NamespaceInfo("secret", encryption="client"))
DATA_KEYS, OTHER_DATA_KEYS = DataKeys([b"1" * 32]), DataKeys([b"2" * 32])
TTL_S = 10_000
_LOADING: dict[str, Any] = {"ttl": TTL_S, "cache_timeout": 60, "eagerness": 0}


class Writers(NamedTuple):
    """Two clients of one namespace. No reader has the data key of `stranger`."""

    own: Client
    stranger: Client


class Stored(NamedTuple):
    """A key. `load` repeats the call that has stored it, with a loader that gives another value."""

    name: str
    value: bytes
    load: Callable[[], Awaitable[Any]] | None = None


async def _bare(writers: Writers, name: str, value: bytes) -> Stored:
    await writers.own.set(name, value, ttl=TTL_S)
    return Stored(name, value)


async def _escaped(writers: Writers, name: str, value: bytes) -> Stored:
    return await _bare(writers, name, MAGIC + bytes(13) + value)


async def _unreadable(writers: Writers, name: str, value: bytes) -> Stored:
    await writers.stranger.set(name, value, ttl=TTL_S)
    return Stored(name, value)


def _loaded(options: Callable[[Client], dict[str, Any]]) -> Callable[[Writers, str, bytes], Awaitable[Stored]]:
    async def store(writers: Writers, name: str, value: bytes) -> Stored:
        client, results = writers.own, iter([value])

        def load() -> Awaitable[Any]:
            return client.get_or_set(name, lambda: next(results, b"again"), **_LOADING, **options(client))

        await load()
        await load()  # The first call may return before its result is stored.
        return Stored(name, value, load)

    return store


async def _labelled(writers: Writers, name: str, value: bytes) -> Stored:
    results = iter([value])

    async def compute(argument: object) -> bytes:
        return next(results, b"again")

    compute.__module__ = name  # The key begins with it.
    function = writers.own.cached(compute, version=1, **_LOADING)
    await function((1,))  # A tuple only equals the usual form of an argument, so its result has a label.
    await function((1,))
    return Stored(function.key_of((1,)), value, lambda: function((1,)))


async def _waiting(writers: Writers, name: str, value: bytes) -> Stored:
    with tempfile.TemporaryDirectory() as directory:
        queue = Path(directory, "queue")
        async with WriteBehind(writers.own, FakeStore(), queue=queue, ttl=TTL_S, cache_timeout=60) as rows:
            await rows.set(name, value)
    return Stored(name, value)


def _own_trust(client: Client) -> dict[str, Any]:
    return {"trust": [client.configuration.rights_table.name_of(client._operations.writer)]}


class Form(NamedTuple):
    """`seen` is what a reader sees that is not the value's own loader."""

    store: Callable[[Writers, str, bytes], Awaitable[Stored]]
    seen: str
    spaces: tuple[str, ...] = ("default", "exact", "secret")


FORMS = {
    "bare": Form(_bare, VALUE),
    "escaped": Form(_escaped, VALUE),
    "envelope": Form(_loaded(lambda client: {}), VALUE),
    "tags": Form(_loaded(lambda client: {"tags": ["menu"]}), MISS, ("default", "secret")),
    "label": Form(_labelled, MISS),
    "origin": Form(_loaded(_own_trust), MISS),
    "origin and tags": Form(_loaded(lambda client: _own_trust(client) | {"tags": ["menu"]}), MISS, ("default",)),
    "waiting write": Form(_waiting, VALUE),
    "unreadable": Form(_unreadable, ERROR, ("secret",)),
}


async def store_all(writers: Writers, prefix: str, size: str) -> dict[str, Stored]:
    """Store a value in each form that the writers' namespace can have. Return the keys by form."""
    space = writers.own._operations.namespace
    return {
        form: await row.store(writers, f"{prefix}{number}", b"%d" % number * SIZES[size])
        for number, (form, row) in enumerate(FORMS.items())
        if space in row.spaces
    }


def verdict(stored: Stored, found: object) -> str:
    """Return VALUE or MISS for the result of a read, or else the start of the wrong result."""
    return MISS if found is None else VALUE if found == stored.value else f"{found!r:.60}"
