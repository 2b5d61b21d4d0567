"""Sends the answers to requests that the node has held back, such as requests for changes."""

import asyncio
from collections.abc import Callable

import aiohttp

from quorumcache.core.messages import Reply, Request
from quorumcache.net.serving.answers import Answers
from quorumcache.wire.codec import MESSAGES_PER_FRAME_MAX


class HeldAnswers:
    """Answers one session's held requests when the node calls `answer`. It needs an `Answers` object of its own."""

    __slots__ = ("_answers", "_handle", "_requests", "_task")

    def __init__(self, answers: Answers, handle: Callable[[Request], Reply | None]) -> None:
        self._answers = answers
        self._handle = handle
        self._requests: list[Request] = []
        self._task: asyncio.Task[None] | None = None

    @property
    def is_busy(self) -> bool:
        """Whether answers are being sent.

        Meanwhile the node must not hold further requests of this session. Otherwise a client that reads no answers
        could make them pile up without a limit.
        """
        return self._task is not None

    def answer(self, requests: list[Request]) -> None:
        """Answer these requests as if they had just arrived."""
        self._requests += requests
        if self._task is None:
            task = asyncio.get_running_loop().create_task(self._run(), name="late answers")
            self._task = None if task.done() else task  # An eager task may have ended already.

    async def told(self, wait_s_max: float) -> None:
        """Wait until all answers have been sent, for `wait_s_max` seconds at most."""
        if self._task is not None:
            await asyncio.wait([self._task], timeout=wait_s_max)

    def stop(self) -> None:
        """Stop, because the session has ended."""
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        answers = self._answers
        try:
            while self._requests:
                part = self._requests[:MESSAGES_PER_FRAME_MAX]
                del self._requests[: len(part)]
                await answers.begin_when_scheduled()
                for number, request in enumerate(part, 1):
                    answers.add(request, self._handle(request))
                    if number < len(part) and answers.is_long():
                        await answers.pause()
                await answers.send()
        except OSError, aiohttp.ClientError, TimeoutError:
            return  # The session has ended. Its own loop handles that.
        finally:
            self._task = None
