"""The `with` block of a scope. However it ends, it waits for the deferred writes, and raises or logs their error."""

import asyncio
import logging
import sys
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import wraps
from types import TracebackType
from typing import Any, Final

from quorumcache.driver.runtime.outlast import outlast
from quorumcache.driver.scopes.scope import Scope
from quorumcache.driver.scopes.scope_memory import Deferred
from quorumcache.driver.values.interrupts import is_time_limit
from quorumcache.errors import Misuse, QuorumCacheError

_log: Final = logging.getLogger("quorumcache.client")


class _Block:
    """No generator runs a block, because an event loop that shuts down would close it beside the program's own."""

    def __init__(self, new_scope: Callable[[], Scope]) -> None:
        self._new_scope = new_scope
        self._uses: list[None] = []

    def _begin(self) -> None:
        self._uses.append(None)
        if len(self._uses) > 1:
            self._uses.pop()
            raise Misuse("this scope is in use: call scope() again for each `with` statement")
        self._scope, self._entered = self._new_scope(), ExitStack()
        self._entered.callback(self._uses.pop)
        self._entered.enter_context(self._scope.entered())


class AsyncBlock(_Block):
    """A block for `async with`, or a decorator for an async function."""

    async def __aenter__(self) -> None:
        self._begin()
        if asyncio._get_running_loop() is None:  # Under trio, the end could not wait.
            self._scope.defers = False

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._entered:
            await self.finish(error)

    async def finish(self, error: BaseException | None = None) -> None:
        """Close the scope, wait for its writes, and report their error. This may come before the end of the block."""
        writes = self._scope.close()
        if asyncio._get_running_loop() is not None:  # Otherwise the garbage collector closes the program's coroutine.
            await outlast([asyncio.wrap_future(each.ended) for each in writes])
        _report(self._scope, error)

    def __call__(self, function: Callable[..., Awaitable[Any]]) -> Callable[..., Any]:
        @wraps(function)
        async def in_scope(*args: Any, **kwargs: Any) -> Any:
            async with AsyncBlock(self._new_scope):
                return await function(*args, **kwargs)

        return in_scope


class BlockingBlock(_Block):
    """A block for `with`, or a decorator for a blocking function."""

    def __enter__(self) -> None:
        self._begin()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        with self._entered:
            self.finish_blocking(error)

    def finish_blocking(self, error: BaseException | None = None) -> None:
        """Do `AsyncBlock.finish`. Only a second interrupt ends the wait."""
        writes = self._scope.close()
        try:
            try:
                _wait(writes)
            except BaseException:
                if not isinstance(error, KeyboardInterrupt):
                    _wait(writes)
                raise
        finally:
            if count := sum(len(each.outcomes) for each in writes if each.is_running):
                _log.warning("a scope could not wait for the deferred writes of %d keys, so they may be lost", count)
        _report(self._scope, error)

    def __call__(self, function: Callable[..., Any]) -> Callable[..., Any]:
        @wraps(function)
        def in_scope(*args: Any, **kwargs: Any) -> Any:
            with BlockingBlock(self._new_scope):
                return function(*args, **kwargs)

        return in_scope


def _wait(writes: list[Deferred]) -> None:
    # The garbage collector may close a generator in the writes' own thread, or after Python has stopped that thread.
    for each in writes:
        if not each.origin.engine.is_here and not sys.is_finalizing():
            each.ended.result()


def _report(scope: Scope, error: BaseException | None) -> None:
    """Raise the error of the deferred writes. If the block's own `error` has to go on, log theirs instead."""
    try:
        scope.raise_failure()
    except QuorumCacheError as failure:
        if error is None or _may_mean_success(error):
            raise
        if isinstance(error, SystemExit) and not error.code:
            raise SystemExit(str(failure)) from failure
        _log.warning("a scope has ended with %s, and %s", type(error).__name__, failure)
        error.add_note(f"The scope around it ended with {type(failure).__name__}: {failure}")


def _may_mean_success(error: BaseException) -> bool:
    """Return whether `error` could be a redirect, for example. Without deferral, the write would have raised first."""
    return isinstance(error, Exception) and not isinstance(error, QuorumCacheError) and not is_time_limit(error)
