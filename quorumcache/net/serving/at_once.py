"""Answers a small message as soon as its bytes arrive, without waking the session's task.

Waking the task takes a loop iteration, and costs about as much as the read itself. The same coroutine answers
on both ways. If it has to wait, for a time slice or for storage, the task finishes it.
"""

import asyncio
import types
from collections import deque
from collections.abc import Callable, Coroutine, Generator
from typing import Any, Final

from aiohttp import WSMsgType, web

from quorumcache.net.serving.http_server import HttpConnection

AT_ONCE_BYTES_MAX: Final = 2048
_BINARY: Final = WSMsgType.BINARY

Answering = Coroutine[Any, Any, None]


class AtOnce:
    """Calls `answer(message)` for the small binary messages of one session, while its task is in `wait`."""

    def __init__(
        self, websocket: web.WebSocketResponse, connection: HttpConnection, answer: Callable[[bytes], Answering]
    ) -> None:
        self._connection = connection
        self._answer = answer
        # aiohttp has no public way to see whether a message has arrived, without a task that waits for it. If a
        # version lacks these names, or keeps its messages in another form, the task answers all messages.
        self._queue: Any = getattr(websocket, "_reader", None)
        self._messages: Any = getattr(self._queue, "_buffer", None)
        self._is_stopped = not (isinstance(self._messages, deque) and hasattr(self._queue, "is_eof"))
        self._woken: asyncio.Future[None] | None = None
        #: An answer that has begun, and the future that it waits for. None stands for one loop iteration.
        self._begun: tuple[Answering, asyncio.Future[Any] | None] | None = None

    async def wait(self) -> None:
        """Return when the task has to call `receive`. Raises the errors of `answer`."""
        connection = self._connection
        while not (self._messages or self._is_stopped or self._queue.is_eof() or connection.transport is None):
            self._woken = asyncio.get_running_loop().create_future()
            connection.on_event = self._on_event
            try:
                await self._woken
                if self._begun is None:
                    return
                await _finish(*self._begun)
            finally:
                connection.on_event = self._woken = None
                if self._begun is not None:
                    self._begun[0].close()
                    self._begun = None

    def stop(self) -> None:
        """Leave all further messages to the task."""
        self._is_stopped = True
        if self._woken is not None and not self._woken.done():
            self._woken.set_result(None)

    def _on_event(self) -> None:
        messages = self._messages
        if self._woken is None or self._woken.done():  # The task answers next.
            return
        try:
            is_small = len(messages) == 1 and messages[0][0].type is _BINARY and messages[0][1] <= AT_ONCE_BYTES_MAX
        except AttributeError, LookupError, TypeError:  # The items have another form, as in aiohttp 4.
            is_small = False
            self._is_stopped = True
        if is_small:
            try:
                self._queue.read().send(None)
            except StopIteration as taken:
                answering = self._answer(taken.value.data)
            try:
                awaited = answering.send(None)
            except StopIteration:
                if not self._queue.is_eof():
                    return
            except Exception as error:  # noqa: BLE001 - the task raises it
                self._woken.set_exception(error)
                return
            else:
                if awaited is not None:
                    awaited._asyncio_future_blocking = False  # A task does the same with each future that it gets.
                self._begun = answering, awaited
        self._woken.set_result(None)


async def _finish(answering: Answering, awaited: asyncio.Future[Any] | None) -> None:
    """Go on with a coroutine that has begun outside a task, and waits for `awaited`."""
    if awaited is not None:
        await awaited
    await _rest_of(answering)


@types.coroutine
def _rest_of(answering: Answering) -> Generator[Any]:
    yield from answering
