"""Runs many operations as one call, and collects their outcomes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from typing import Any, Final, Protocol

from quorumcache.core.client.outcome import UNAVAILABLE, Failed, Outcome
from quorumcache.driver.runtime.engine import Engine, Token

#: The outcome of an operation that had not begun when its caller stopped waiting.
NOT_BEGUN: Final = Failed(UNAVAILABLE, "nothing was sent: the time for the whole call was over first")


class Receiver(Protocol):
    """Takes the outcomes of a bulk call: a future, or an object that processes them at once."""

    def done(self) -> bool:
        """Return whether the caller has stopped waiting."""

    def set_result(self, outcomes: list[Outcome], /) -> None:
        """Take the outcomes. Must not raise."""


class Many:
    """Collects the outcomes of a bulk call, and gives them to `future` when `count` have arrived."""

    __slots__ = ("callers", "future", "left", "outcomes")

    def __init__(self, engine: Engine, future: Receiver, count: int, outcomes: list[Any]) -> None:
        self.future = future
        self.left = count
        self.outcomes = outcomes
        self.callers = engine.callers
        self.callers[self] = None

    def done(self) -> bool:
        """Return whether the call has ended, or its caller has stopped waiting."""
        return self.left <= 0 or self.future.done()

    def set_result(self, outcome: Outcome, /) -> None:
        """End the call, with `outcome` for each operation that has none."""
        self.outcomes[:] = [outcome if each is None else each for each in self.outcomes]
        self.left = 0
        self.future.set_result(self.outcomes)


class Part:
    """The token of one operation in a bulk call."""

    __slots__ = ("_index", "_many")

    def __init__(self, many: Many, index: int) -> None:
        self._many = many
        self._index = index

    def done(self) -> bool:
        return self._many.future.done()

    def set_result(self, outcome: Outcome, /) -> None:
        many = self._many
        many.outcomes[self._index] = outcome
        many.left -= 1
        if not many.left:
            many.callers.pop(many, None)
            many.future.set_result(many.outcomes)


#: Hands operation `i` of a call to the core, with the token that takes its outcome.
Begin = Callable[[Token, int], None]


async def run_many(engine: Engine, begin: Begin, indexes: Sequence[int], outcomes: list[Any]) -> list[Outcome]:
    """Run the operations with these `indexes`, each as soon as the window has room for it. Return `outcomes`.

    Each operation stores its outcome at its index, so a caller that stops waiting sees which ones ended. Raises Misuse
    if the client is closed.
    """
    window = engine.window
    future: asyncio.Future[list[Outcome]] = engine.loop.create_future()
    many = Many(engine, future, len(indexes), outcomes)
    for begun, i in enumerate(indexes):
        if not window.take():
            engine.kick()
            try:
                await window.wait()
            except asyncio.CancelledError:
                engine.callers.pop(many, None)
                for unsent in indexes[begun:]:
                    outcomes[unsent] = NOT_BEGUN
                raise
        try:
            begin(Part(many, i), i)
        except BaseException:
            engine.callers.pop(many, None)
            window.leave(1)
            engine.kick()
            raise
    engine.kick()
    return await future
