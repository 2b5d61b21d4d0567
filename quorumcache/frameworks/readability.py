"""Finds out in the caller's thread whether a call has met an unreadable value.

Unpickling runs the site's code, which may import a module or use that thread's database connection. So a call takes
each value for readable, and is repeated if that was wrong.
"""

from collections.abc import Awaitable, Callable
from typing import Final

from quorumcache.frameworks.stored_values import Readable

#: Another writer may store one unreadable value after the other.
_TRIES: Final = 3


class Readability:
    """Runs one call of a backend. `judge` runs only in the thread that calls `run` or `wait_for`.

    `if_missing` is the call's result for a key without a value. Such a call is never repeated, as it may have written.
    """

    def __init__(self, judge: Readable, if_missing: bool | None = None) -> None:
        self._judge = judge
        self._if_missing = if_missing
        self._unreadable: list[bytes] = []
        self._assumed: bytes | None = None

    def run[T](self, call: Callable[[Readable], T]) -> T:
        """Return the result of `call`, for which an unreadable value was missing."""
        result = call(self._seems_readable)
        while self._needs_repeat(result):
            result = call(self._seems_readable)
        return result

    async def wait_for[T](self, call: Callable[[Readable], Awaitable[T]]) -> T:
        """Do `run` for an async call."""
        result = await call(self._seems_readable)
        while self._needs_repeat(result):
            result = await call(self._seems_readable)
        return result

    def _seems_readable(self, data: bytes) -> bool:
        self._assumed = None if data in self._unreadable else data
        return self._assumed is not None

    def _needs_repeat(self, result: object) -> bool:
        data, self._assumed = self._assumed, None
        if data is None or result is self._if_missing or self._judge(data):
            return False
        self._unreadable.append(data)
        return len(self._unreadable) < _TRIES
