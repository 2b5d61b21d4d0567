"""A scope, its barriers and its end (docs/python/scopes.md). scoped.py has the reads and writes in it."""

from __future__ import annotations

import asyncio
import logging
import sys
from collections.abc import AsyncIterator, Callable, Container, Coroutine, Hashable, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from contextvars import Context, ContextVar, copy_context
from functools import wraps
from typing import Any, Final, TypeVar, cast

from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.namespace.scope_memory import Deferred, ScopeMemory, ended
from quorumcache.driver.runtime.connection import Connection
from quorumcache.driver.runtime.process import this_process
from quorumcache.driver.values.arguments import Key
from quorumcache.errors import OutcomeUnknown, QuorumCacheError

Call = TypeVar("Call", bound=Callable[..., Coroutine[Any, Any, Any]])

#: The error of deferred writes names at most so many keys.
FAILED_KEYS_MAX: Final = 1024
_DEFERRED_NOTE: Final = "This error belongs to earlier, deferred writes of the scope. Its `failed` has their keys."

#: The innermost scope, which may have ended. Calls outside scopes only look at this variable.
SCOPE: Final[ContextVar[Scope | None]] = ContextVar("quorumcache scope", default=None)

_log: Final = logging.getLogger("quorumcache.client")


class Scope:
    """One `with` block for the clients that have one of `connections`. `block` or `blocking_block` runs it.

    - `page` names the kind of request, such as its path. Scopes of one kind tend to make equally many reads.
    - `is_in_callers_loop`: its deferred writes are tasks of the caller's event loop.
    """

    def __init__(
        self,
        connections: Container[Connection],
        defers: bool,
        page: Hashable = None,
        *,
        is_in_callers_loop: bool = False,
    ) -> None:
        self.connections, self.defers, self.page = connections, defers, page
        self.is_in_callers_loop = is_in_callers_loop
        self.memory = ScopeMemory()
        self.outer: Scope | None = None
        self._process = this_process()
        self._is_closed = self._has_ended = self._is_left = False
        self._failed: dict[Key, QuorumCacheError] = {}

    @property
    def is_open(self) -> bool:
        """False in a forked process, and once the block and its writes have ended. Earlier calls could pass these."""
        if self._is_closed and not self._has_ended:
            self._has_ended = not self.memory.has_running
        return not self._has_ended and self._process == this_process()

    def can_delay(self, operations: Operations) -> bool:
        """Return whether a client may wait for the deferred writes. Another one could block their event loop."""
        return not self.is_in_callers_loop or operations.main.connection in self.connections

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Make this the scope of the running code. Errors that nobody has got by the block's end go to the log."""
        around = open_scopes()
        self.outer = around[0] if around else None
        if same := [each for each in around if each.connections == self.connections]:
            self.memory = same[0].memory
            self.memory.forget()
        token = SCOPE.set(self)
        try:
            yield
        finally:
            self._is_closed, self._is_left, self.defers = True, True, False
            self.note_failures({})
            if not same:
                self.memory.forget()  # That frees the values. Tasks that began in the block keep the scope.
            with suppress(ValueError):  # The block has ended in another context.
                SCOPE.reset(token)

    def close(self) -> list[Deferred]:
        """Defer no further writes. Return those to wait for before `raise_failure`."""
        self._is_closed, self.defers = True, False
        if self._process == this_process():
            return self.memory.running()
        self._failed = {}  # They are the parent's.
        return []

    def note_failures(self, failed: Mapping[Key, QuorumCacheError]) -> None:
        """Keep the errors of a deferred write for the next barrier. Any thread may call this."""
        for key, error in failed.items():
            if len(self._failed) < FAILED_KEYS_MAX:
                self._failed[key] = error
        if self._is_left and (failure := self._take_failure()) is not None:
            _log.warning("a scope was interrupted, and %s", failure)

    def raise_at_barrier(self) -> None:
        """Do `raise_failure`, unless the block's end is about to."""
        if not self._is_closed:
            self.raise_failure()

    def raise_failure(self, error: Exception | None = None) -> None:
        """Raise the error of the deferred writes, once. If `error` has ended the block, add a note to that instead."""
        if (failure := self._take_failure()) is None:
            return
        if error is None:
            raise failure
        error.add_note(f"The scope around it ended with {type(failure).__name__}: {failure}")

    def _take_failure(self) -> QuorumCacheError | None:
        if not self._failed:
            return None
        failed = {key: error for key in list(self._failed) if (error := self._failed.pop(key, None)) is not None}
        gravest = max(failed.values(), key=lambda error: isinstance(error, OutcomeUnknown), default=None)
        if gravest is None:
            return None  # Another thread has taken them.
        failure = type(gravest)(f"{len(failed)} deferred writes failed. One of the errors: {gravest}")
        failure.failed = dict(failed)
        failure.add_note(_DEFERRED_NOTE)
        return failure


@asynccontextmanager
async def block(new_scope: Callable[[], Scope]) -> AsyncIterator[None]:
    """Run a block in a scope, and wait for its writes, even if it is cancelled. They could undo later calls.

    As a decorator, this needs another scope for each call.
    """
    with (scope := new_scope()).entered():
        try:
            yield
        except Exception as error:
            await finish(scope, error)
            raise
        except asyncio.CancelledError:
            await _outlast(scope.close())
            raise
        await finish(scope)


async def finish(scope: Scope, error: Exception | None = None) -> None:
    """End `scope`, wait for its writes, and do `raise_failure`. This may come before the end of its block."""
    await _outlast(scope.close())
    scope.raise_failure(error)


async def _outlast(writes: list[Deferred]) -> None:
    """Wait until `writes` have ended. A cancellation is raised only afterwards."""
    cancelled, anyio = None, sys.modules.get("anyio")
    while any(each.is_running for each in writes):
        try:
            # anyio would cancel again in each loop iteration.
            with nullcontext() if anyio is None or cancelled is None else anyio.CancelScope(shield=True):
                await ended(writes)
        except asyncio.CancelledError as error:
            cancelled = error
    if cancelled is not None:
        raise cancelled


@contextmanager
def blocking_block(new_scope: Callable[[], Scope]) -> Iterator[None]:
    """Do `block` for a caller that blocks."""
    with (scope := new_scope()).entered():
        try:
            yield
        except Exception as error:
            _finish_blocking(scope, error)
            raise
        except BaseException:
            _wait_blocking(scope.close())  # A second interrupt ends this wait.
            raise
        _finish_blocking(scope)


def _finish_blocking(scope: Scope, error: Exception | None = None) -> None:
    _wait_blocking(scope.close())
    scope.raise_failure(error)


def _wait_blocking(writes: list[Deferred]) -> None:
    for each in writes:
        each.ended.result()


def open_scopes() -> list[Scope]:
    """Return the scopes of the running code, the innermost first."""
    scope, found = SCOPE.get(), []
    while scope is not None:
        if scope.is_open:
            found.append(scope)
        scope = scope.outer
    return found


def scope_of(operations: Operations) -> Scope | None:
    """Return the innermost scope of the running code that covers a client."""
    scope = SCOPE.get()
    while scope is not None and not (operations.main.connection in scope.connections and scope.is_open):
        scope = scope.outer
    return scope


def is_deferred(error: BaseException | None) -> bool:
    """Return whether `error` belongs to earlier deferred writes, and not to the call that has raised it."""
    return _DEFERRED_NOTE in getattr(error, "__notes__", ())


def context_without_scope() -> Context:
    """Return the context for a task that works in the background."""
    context = copy_context()
    context.run(SCOPE.set, None)
    return context


# --- barriers ---


def as_barrier(call: Call) -> Call:
    """Make a call a barrier. Its first argument is an `Operations`, or has one as `_operations`.

    The call waits for the deferred writes, raises their errors, and then runs outside all scopes.
    """

    @wraps(call)
    async def barrier(owner: Any, /, *args: Any, **kwargs: Any) -> Any:
        if SCOPE.get() is None:
            return await call(owner, *args, **kwargs)
        await settle(owner if isinstance(owner, Operations) else owner._operations)
        scopes = open_scopes()
        with outside_scopes():
            for scope in scopes:
                scope.raise_at_barrier()
            return await call(owner, *args, **kwargs)

    return cast("Call", barrier)


async def settle(operations: Operations) -> None:
    """Wait for the deferred writes before a call of a client, and leave their errors to `raise_failures`."""
    for scope in open_scopes():
        if scope.can_delay(operations) and (writes := scope.memory.running()):
            await operations.wait_in_loop(ended(writes))


def raise_failures() -> None:
    """Raise the error of the deferred writes that have failed so far."""
    for scope in open_scopes():
        scope.raise_at_barrier()


def forget_reads() -> None:
    """Let the further reads of all scopes ask the nodes."""
    for scope in open_scopes():
        scope.memory.forget()


def barrier_blocking() -> None:
    """Be a barrier for a caller that blocks, and has no client."""
    for scope in open_scopes():
        if not scope.is_in_callers_loop:
            _wait_blocking(scope.memory.running())
    forget_reads()
    raise_failures()


async def barrier_in_any_loop() -> None:
    """Do `barrier_blocking` in an event loop."""
    for scope in open_scopes():
        await ended(scope.memory.running())
    forget_reads()
    raise_failures()


@contextmanager
def outside_scopes() -> Iterator[None]:
    """Let the calls and tasks of a block be ordinary ones. Reads after it ask the nodes again."""
    scopes, token = open_scopes(), SCOPE.set(None)
    try:
        yield
    finally:
        for scope in scopes:
            scope.memory.forget()
        with suppress(ValueError):  # The garbage collector has closed the coroutine.
            SCOPE.reset(token)
