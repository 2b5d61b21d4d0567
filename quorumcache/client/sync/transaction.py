"""The transactions of a blocking client."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable
from types import TracebackType
from typing import Any, Self, TypeVar

from quorumcache.client.exact.transaction import Retries, Transaction
from quorumcache.client.sync.wrappers import Run, blocking, documented_as
from quorumcache.client.values.durations import Duration
from quorumcache.client.values.keys import Key
from quorumcache.errors import Misuse, TransactionConflict

T = TypeVar("T")


@documented_as(Transaction)
class SyncTransaction:
    def __init__(self, transaction: Transaction, run: Run) -> None:
        """Internal: use `SyncClient.transaction`."""
        self._twin = transaction
        self._run = run

    get = blocking(Transaction.get)
    get_many = blocking(Transaction.get_many)

    def set(self, key: Key, value: Any, ttl: Duration | None = None) -> None:
        self._twin.set(key, value, ttl)

    def delete(self, key: Key) -> None:
        self._twin.delete(key)

    def __enter__(self) -> Self:
        self._run(self._twin.__aenter__())
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._run(self._twin.__aexit__(kind, error, trace))


def blocking_transact(transaction: SyncTransaction, function: Callable[[SyncTransaction], T], wait: Duration) -> T:
    """See `Client.transact`. `function` runs in the caller's thread."""
    retries = Retries(wait)
    while True:
        try:
            with transaction:
                result = function(transaction)
                if inspect.iscoroutine(result):
                    result.close()
                    raise Misuse("SyncClient takes a function that is not async: use Client for an async one")
                return result
        except TransactionConflict:
            time.sleep(retries.pause_s())
