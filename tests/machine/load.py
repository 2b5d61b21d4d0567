"""Writes numbered values of every type, notes the acknowledged ones, and finds those that a cluster has lost."""

import itertools
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

from quorumcache import OutcomeUnknown, SyncClient, Unavailable

#: The numbers of the acknowledged writes, by kind.
Acknowledged = dict[str, list[str]]
LARGE_BYTES = 1_200_000


class Kind(NamedTuple):
    namespace: str
    write: Callable[[SyncClient, str], object]
    #: Tells whether the writes with all these numbers have taken effect. Later ones may have too.
    has: Callable[[SyncClient, list[str]], bool]


def _has_keys(cache: SyncClient, numbers: list[str], prefix: str = "") -> bool:
    expected = {prefix + n: n.encode() for n in numbers}
    return cache.get_many(expected) == expected


KINDS = {
    "register": Kind("default", lambda c, n: c.set(n, n.encode()), _has_keys),
    "deletion": Kind("default", lambda c, n: (c.set(n, b""), c.delete(n)), lambda c, ns: not c.get_many(ns)),
    "exact": Kind("exact", lambda c, n: c.add(n, n.encode()), _has_keys),
    "transaction": Kind(
        "exact",
        lambda c, n: c.transact(lambda step: [step.set(prefix + n, n.encode()) for prefix in "ab"]),
        lambda c, ns: all(_has_keys(c, ns, prefix) for prefix in "ab"),
    ),
    "large": Kind(
        "exact",
        lambda c, n: c.set("large", n.encode().ljust(LARGE_BYTES)),
        lambda c, ns: int(c.get("large", b"-1")) >= int(ns[-1]),
    ),
    "counter": Kind("counters", lambda c, _: c.counter("k").add(), lambda c, ns: c.counter("k").value() >= len(ns)),
    "set": Kind("sets", lambda c, n: c.set_("k").add(n), lambda c, ns: c.set_("k").members() >= set(ns)),
    "map": Kind(
        "maps",
        lambda c, n: c.map_("k").set(n, n.encode()),
        lambda c, ns: c.map_("k").items().items() >= {(n, n.encode()) for n in ns},
    ),
    "siblings": Kind(
        "siblings",
        lambda c, n: c.siblings("k").write(n.encode(), c.siblings("k").read().context),
        lambda c, ns: max(map(int, c.siblings("k").values()), default=-1) >= int(ns[-1]),
    ),
}


class Load:
    """Writers of all `KINDS` for the cluster in the file `cluster`."""

    def __init__(self, cluster: Path, key: Path) -> None:
        self._cluster, self._key = cluster, key
        self._numbers = itertools.count()
        self._acknowledged: Acknowledged = {name: [] for name in KINDS}

    def acknowledged(self) -> Acknowledged:
        """Return the writes so far."""
        return {name: list(numbers) for name, numbers in self._acknowledged.items()}

    def has_gone_on(self, since: Acknowledged) -> bool:
        """Return whether each kind has a further write. Raises the error that has ended a writer."""
        for writer in self._writers:
            if writer.done():
                writer.result()
        return all(len(self._acknowledged[name]) > len(numbers) for name, numbers in since.items())

    @contextmanager
    def running(self) -> Iterator[None]:
        """Write during the block, with one thread for each kind."""
        end = threading.Event()
        with ThreadPoolExecutor(len(KINDS)) as pool:
            self._writers = [pool.submit(self._write, name, end) for name in KINDS]
            try:
                yield
            finally:
                end.set()
        for writer in self._writers:
            writer.result()

    def lost(self, acknowledged: Acknowledged) -> list[str]:
        """Return the kinds of which the running cluster lacks a write. New clients ask, which remember nothing."""
        found = []
        for name, numbers in acknowledged.items():
            with self._client(name) as cache:
                if not KINDS[name].has(cache, numbers):
                    found.append(name)
        return found

    def _client(self, name: str) -> SyncClient:
        return SyncClient(self._cluster, key=self._key, namespace=KINDS[name].namespace, timeout=30)

    def _write(self, name: str, end: threading.Event) -> None:
        with self._client(name) as cache:
            while not end.is_set():
                try:
                    KINDS[name].write(cache, number := str(next(self._numbers)))
                except Unavailable, OutcomeUnknown:
                    end.wait(1)  # Nothing was promised.
                else:
                    self._acknowledged[name].append(number)
