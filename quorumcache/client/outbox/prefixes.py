"""The prefixes that an outbox keeps, and the log of their changed keys. Each method runs within a transaction."""

import math
import time
from collections.abc import Callable, Iterable
from contextlib import AbstractContextManager
from typing import Any, Final, NamedTuple, Protocol

from quorumcache.client.outbox.changes import Target
from quorumcache.core.model import KEY_BYTES_MAX
from quorumcache.errors import Misuse, Unavailable

#: Another process may follow a prefix if its keeper has made no progress for so long.
TERM_S: Final = 10.0
#: The log has so many changes. A reader that is further behind reads all keys.
CHANGED_MAX: Final = 4096
#: A body in the table `waiting` has its target here, after the checksum and the length of its array.
TARGET_BYTES: Final = 200
TARGET_IN_BODY: Final = f"substr(body, 8, {TARGET_BYTES})"
#: A clock that is further behind the time of a copy is wrong.
_BEHIND_US_MAX: Final = 60_000_000

#: Each round adds this to `turn`. A file may have a trigger of 0.13.0, which refuses a step of 1.
TURN_STEP: Final = 2

#: A namespace and a prefix.
Prefix = tuple[str, bytes]


class _Tables(Protocol):
    """The part of `Tables` that this module uses."""

    @property
    def execute(self) -> Callable[..., Any]: ...

    def apart(self) -> AbstractContextManager[None]: ...


class Kept(NamedTuple):
    """A row of the table `kept`."""

    namespace: str
    prefix: bytes
    #: The `Target.type` of its keys in `epoch`, or None if no process has known the cluster yet.
    kind: str | None
    epoch: int
    #: The cluster time up to which the copy has all changes, or None before the first copy.
    fresh_us: int | None
    #: The random name of the present keeper's term, and the wall clock at its last progress.
    term: bytes | None
    beat_s: float

    @property
    def place(self) -> Prefix:
        """The namespace and the prefix."""
        return self.namespace, self.prefix

    @property
    def is_vacant(self) -> bool:
        """Whether any process may begin a term."""
        return self.term is None or abs(time.time() - self.beat_s) >= TERM_S

    def target_of(self, key: bytes) -> Target:
        """Return a key with this prefix."""
        return Target(self.kind or "", self.namespace, key)

    def age_s(self, now_us: int) -> float:
        """Return the age of the copy. It is infinite before the first copy, and if the clock was set back."""
        if self.fresh_us is None or now_us < self.fresh_us - _BEHIND_US_MAX:
            return math.inf
        return max(0, now_us - self.fresh_us) / 1e6


class Prefixes:
    """The tables `kept` and `changed`. No kept prefix begins with another one."""

    def __init__(self, tables: _Tables) -> None:
        self._tables = tables
        self._execute = tables.execute

    def all(self) -> list[Kept]:
        """Return each kept prefix."""
        return list(map(Kept._make, self._execute("SELECT * FROM kept ORDER BY namespace, prefix")))

    def covering(self, namespace: str, key: bytes) -> Kept | None:
        """Return the prefix with which `key` begins, if any."""
        query = "SELECT * FROM kept WHERE namespace = ? AND prefix <= ? ORDER BY prefix DESC LIMIT 1"
        row = self._execute(query, (namespace, key)).fetchone()
        return Kept._make(row) if row is not None and key.startswith(row[1]) else None

    def checked(self, target: Target) -> Kept:
        """Return the prefix of a key. Raises Misuse if it has none, and Unavailable if the formats differ."""
        if (kept := self.covering(target.namespace, target.key)) is None:
            raise Misuse(
                f"the outbox does not keep {target.key!r:.80}: add a prefix to keep[{target.namespace!r}], or call "
                "the client directly"
            )
        if kept.kind not in (None, target.type):
            raise Unavailable(
                f"the namespace {target.namespace!r} has another format in the outbox than in this client: let the "
                "client reach the cluster, or give it the present cluster.toml"
            )
        return kept

    def age_s(self, now_us: int) -> float:
        """Return the age of the oldest copy, or 0 if nothing is kept."""
        return max((kept.age_s(now_us) for kept in self.all()), default=0.0)

    def keep(self, wanted: Iterable[Prefix]) -> None:
        """Add prefixes. The others stay, because another program may need them amid an outage. Raises Misuse."""
        self._execute(f"CREATE INDEX IF NOT EXISTS waiting_by_target ON waiting ({TARGET_IN_BODY})")
        for namespace, prefix in sorted(wanted):
            if self.covering(namespace, prefix) is not None:
                continue
            for kept in self.all():
                if kept.namespace == namespace and kept.prefix.startswith(prefix):
                    raise Misuse(
                        f"the outbox cannot keep {prefix!r} beside the longer {kept.prefix!r}. Remove that first: "
                        f"quorumcache outbox DIRECTORY --forget {namespace}/{kept.prefix.decode(errors='replace')}"
                    )
            self._execute("INSERT INTO kept (namespace, prefix) VALUES (?, ?)", (namespace, prefix))

    def forget(self, place: Prefix) -> bool:
        """Erase a prefix with its copy. Its waiting changes stay. Return whether it was kept."""
        if self._execute("DELETE FROM kept WHERE namespace = ? AND prefix = ?", place).rowcount:
            self._erase(place)
            return True
        return False

    def follow_format(self, kept: Kept, kind: str, epoch: int) -> Kept:
        """Erase the copy if its namespace has got another format. A client may know only an earlier epoch."""
        if epoch <= kept.epoch:
            return kept
        if kind != kept.kind:
            self._erase(kept.place)
            kept = kept._replace(fresh_us=None, term=None)
        return self.save(kept._replace(kind=kind, epoch=epoch))

    def save(self, kept: Kept) -> Kept:
        """Store and return a changed row."""
        self._execute("INSERT OR REPLACE INTO kept VALUES (?, ?, ?, ?, ?, ?, ?)", kept)
        return kept

    def note_change(self, target: Target) -> None:
        """Log that a kept key may look different."""
        with self._tables.apart():
            number = self._execute("INSERT INTO changed VALUES (NULL, ?, ?)", target[1:]).lastrowid or 0
            self._execute("DELETE FROM changed WHERE number <= ?", (number - CHANGED_MAX,))

    def changed_after(self, position: int | None, start: Target) -> tuple[int, list[bytes] | None]:
        """Return the log's end, and the changed keys that begin with `start`. None means that any may have changed."""
        (end,) = self._execute("SELECT coalesce(max(number), 0) FROM changed").fetchone()
        if position is None or not 0 <= end - position <= CHANGED_MAX:
            return end, None
        rows = self._execute("SELECT key FROM changed WHERE number > ? AND namespace = ?", (position, start.namespace))
        return end, sorted({key for (key,) in rows if key.startswith(start.key)})

    def _erase(self, place: Prefix) -> None:
        (before,) = self._execute("PRAGMA secure_delete").fetchone()
        self._execute("PRAGMA secure_delete=ON")  # The namespace may have become encrypted.
        with self._tables.apart():
            self._execute("DELETE FROM copy WHERE namespace = ? AND key BETWEEN ? AND ?", span_of(place))
        self._execute(f"PRAGMA secure_delete={before}")


def span_of(place: Prefix) -> tuple[str, bytes, bytes]:
    """Return the namespace, and the lowest and the highest key with the prefix."""
    return *place, place[1] + b"\xff" * KEY_BYTES_MAX
