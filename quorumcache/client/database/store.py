"""The interface between the caching patterns and a database: a `Store` loads some keys and saves some changes."""

from __future__ import annotations

import re
from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from quorumcache.client.values.keys import Key, key_bytes
from quorumcache.errors import InvalidKey, Misuse

_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]*(?:\.[A-Za-z_][A-Za-z0-9_]*)?")


class Change(NamedTuple):
    """One write for a database.

    `version` is cluster time in microseconds. It rises with each write of one process. Between processes, the clocks
    decide. A store can use it to ignore a change that is older than its row.
    """

    key: Key
    value: Any
    deleted: bool
    version: int


class Store(ABC):
    """A database, as the caching patterns use it. Its methods are called in one event loop. `save` never runs twice at
    a time for the same key.

    An error of `save` says what `WriteBehind` does with the changes:

    - InvalidKey, InvalidValue: the database refuses them. They become dead letters.
    - ChangesFailed: they are tried again. After `attempts_max` attempts they become dead letters, but only if the
      database has saved other changes between their last two attempts.
    - Any other StoreFailed, or OSError (including TimeoutError): the database is unavailable. They are tried again
      without a limit.
    - Anything else: they are tried again, and become dead letters after `attempts_max` attempts.
    """

    @abstractmethod
    async def load(self, keys: Sequence[Key]) -> Mapping[Key, Any]:
        """Return a mapping from each of `keys` that has a value to that value."""

    @abstractmethod
    async def save(self, changes: Sequence[Change]) -> Collection[Key] | None:
        """Apply `changes` in order, in one transaction if possible. After a crash or a lost reply, they may come again.

        Return the keys that stay unchanged because the database has a newer version. None means that there are none.
        """

    def check(self, change: Change) -> None:  # noqa: B027 - a store need not check anything
        """Raise InvalidKey or InvalidValue if `save` would refuse `change`. Called before the write is acknowledged."""

    async def close(self) -> None:  # noqa: B027 - a store may have nothing to close
        """Close the store's connections."""


def key_text(key: Key) -> str:
    """Return `key` for a text column. Raises InvalidKey if it is not UTF-8, or contains NUL."""
    try:
        text = key if isinstance(key, str) else key.decode()
        text.encode()
    except UnicodeError:
        text = "\0"
    if "\0" in text:
        raise InvalidKey(
            f"the key {key!r} cannot be kept as text: use keys of text without NUL, or a table with "
            "a key column of bytes"
        )
    return text


def latest(changes: Iterable[Change]) -> dict[bytes, Change]:
    """Return the last change of each key, sorted by key, so that all processes lock rows in the same order."""
    last = {key_bytes(change.key): change for change in changes}
    return dict(sorted(last.items()))


def checked_name(name: str, what: str) -> str:
    """Return the `name` of a table or column. Raises Misuse if it would need quoting."""
    if not _NAME.fullmatch(name):
        raise Misuse(f"{what} {name!r}: use ASCII letters, digits and underscores, and a dot after a schema")
    return name
