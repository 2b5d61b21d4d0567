"""A scope and its barriers (docs/python/scopes.md). scoped.py has the calls in it, and scope_block.py its block."""

import asyncio
import logging
from collections.abc import Callable, Container, Coroutine, Hashable, Iterator, Mapping
from contextlib import contextmanager, suppress
from contextvars import Context, ContextVar, copy_context
from functools import wraps
from typing import Any, Final, cast

from quorumcache.driver.namespace.operations import MANY_MAX, Operations, operations_of
from quorumcache.driver.runtime.connection import Connection
from quorumcache.driver.runtime.outcomes import is_format_error
from quorumcache.driver.runtime.process import are_threads_green, this_process
from quorumcache.driver.scopes.scope_memory import Deferred, ScopeMemory, ended
from quorumcache.driver.values.arguments import Key
from quorumcache.errors import OutcomeUnknown, QuorumCacheError, Unavailable

#: If the deferred writes of so many keys have failed, the next one raises their error.
FAILED_KEYS_MAX: Final = MANY_MAX
_DEFERRED_NOTE: Final = "This error belongs to earlier, deferred writes of the scope. Its `failed` has their keys."

#: The innermost scope, which may have ended. Calls outside scopes only look at this variable.
SCOPE: Final[ContextVar[Scope | None]] = ContextVar("quorumcache scope", default=None)

_log: Final = logging.getLogger("quorumcache.client")


class Scope:
    """One `with` block for the clients that have one of `connections`. A block of scope_block.py runs it.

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
        self.connections = connections
        self.page = page
        # Under gevent, a deferred write would not be sent until its caller yields.
        self.defers = defers and not are_threads_green()
        self._callers_loop = asyncio.get_running_loop() if is_in_callers_loop else None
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
        """Return whether a client may wait for the deferred writes. A blocking one could stop their event loop."""
        if not self.is_in_callers_loop or operations.main.connection in self.connections:
            return True
        return operations.main is operations and asyncio._get_running_loop() is self._callers_loop

    @property
    def is_in_callers_loop(self) -> bool:
        """Whether the deferred writes are tasks of the event loop in which the block runs."""
        return self._callers_loop is not None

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
            self._is_closed = True
            self._is_left = True
            self.defers = False
            self.note_failures({})
            if not same:
                self.memory.forget()  # That frees the values. Tasks that began in the block keep the scope.
            with suppress(ValueError):  # The block has ended in another context.
                SCOPE.reset(token)

    def close(self) -> list[Deferred]:
        """Defer no further writes. Return those to wait for before `raise_failure`."""
        self._is_closed = True
        self.defers = False
        if self._process == this_process():
            return self.memory.running()
        self._failed = {}  # They are the parent's.
        return []

    def note_failures(self, failed: Mapping[Key, QuorumCacheError]) -> None:
        """Keep the errors of a deferred write for the next barrier. Any thread may call this."""
        for key, error in failed.items():
            if not isinstance(self._failed.get(key), OutcomeUnknown):
                self._failed[key] = error
        if self._is_left and (failure := self._take_failure()) is not None:
            _log.warning("a scope was interrupted, and %s", failure)

    @property
    def has_many_failures(self) -> bool:
        """Whether the errors have to be raised before a further write is deferred."""
        return len(self._failed) >= FAILED_KEYS_MAX

    def raise_at_barrier(self) -> None:
        """Do `raise_failure`, unless the block's end is about to."""
        if not self._is_closed:
            self.raise_failure()

    def raise_failure(self) -> None:
        """Raise the error of the deferred writes, once."""
        if (failure := self._take_failure()) is not None:
            raise failure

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


def open_scopes() -> list[Scope]:
    """Return the scopes of the running code, the innermost first."""
    scope = SCOPE.get()
    found = []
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


def as_barrier[Call: Callable[..., Coroutine[Any, Any, Any]]](call: Call) -> Call:
    """Make a call a barrier. Its first argument is an `Operations`, or has one as `_operations`.

    The call waits for the deferred writes, raises their errors, and then runs outside all scopes.
    It runs again if its namespace gets another format. Its first run has only changed the namespace that is gone.
    """

    @wraps(call)
    async def barrier(owner: Any, /, *args: Any, **kwargs: Any) -> Any:
        if SCOPE.get() is None:
            try:
                return await call(owner, *args, **kwargs)
            except Unavailable as error:
                has_used_up_arguments = any(isinstance(each, Iterator) for each in (*args, *kwargs.values()))
                if has_used_up_arguments or not is_format_error(error):
                    raise
            return await call(owner, *args, **kwargs)
        await settle(owner if isinstance(owner, Operations) else operations_of(owner))
        scopes = open_scopes()
        with outside_scopes():
            for scope in scopes:
                scope.raise_at_barrier()
            return await barrier(owner, *args, **kwargs)

    return cast("Call", barrier)


async def settle(operations: Operations) -> None:
    """Wait for the deferred writes before a call of a client, and leave their errors to `raise_failures`."""
    if writes := writes_before(operations):
        await operations.wait_in_loop(ended(writes))


def writes_before(operations: Operations) -> list[Deferred]:
    """Return the running code's deferred writes for which a barrier of a client has to wait."""
    return [each for scope in open_scopes() if scope.can_delay(operations) for each in scope.memory.running()]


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
            for each in scope.memory.running():
                each.ended.result()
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
    scopes = open_scopes()
    token = SCOPE.set(None)
    try:
        yield
    finally:
        for scope in scopes:
            scope.memory.forget()
        with suppress(ValueError):  # The garbage collector has closed the coroutine.
            SCOPE.reset(token)
