"""Notices clients that give up waiting for a write. Such a client may send the write again, so the gateway drops it.

A client that closes its connection right after sending, as `printf ... | nc` does, still wants its writes. So a client
has given up only if it was seen waiting for `WAITED_S_MIN`, and has closed the connection since.
"""

import asyncio
import time
from typing import Final, Protocol

WAITED_S_MIN: Final = 0.25
_LOOK_EVERY_S: Final = 0.05


class _Link(Protocol):
    def is_open(self) -> bool | None: ...


class SessionSender(Protocol):
    """The part of a `Session` that this module uses."""

    reply_mode: str
    has_given_up: bool

    @property
    def link(self) -> _Link:
        """The connection."""


class Departures:
    """Watches the sessions of one gateway whose writes are running."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        #: Senders with running writes that were not seen waiting yet, and since when they may be waiting.
        self._unseen: dict[SessionSender, float] = {}
        self._waiting: set[SessionSender] = set()
        self._timer: asyncio.TimerHandle | None = None

    def expect(self, session: SessionSender) -> None:
        """Note that a write of `session` begins."""
        if session.reply_mode == "on" and session not in self._waiting and session not in self._unseen:
            self._unseen[session] = time.monotonic()
            self._timer = self._timer or self._loop.call_later(_LOOK_EVERY_S, self._tick)

    def heard(self, session: SessionSender) -> None:
        """Note that the client has sent more requests, and so was not waiting."""
        if session in self._waiting or session in self._unseen:
            self._waiting.discard(session)
            self._unseen.pop(session, None)
            self.expect(session)

    def forget(self, session: SessionSender) -> None:
        """Note that `session` has its replies, or has lost its connection."""
        if self._waiting:
            session.has_given_up |= session in self._waiting and session.link.is_open() is False
            self._waiting.discard(session)
        self._unseen.pop(session, None)

    def look(self) -> None:
        """Find the sessions that have waited long enough. Call this regularly if the event loop stands still."""
        began_s = time.monotonic() - WAITED_S_MIN
        for session in [each for each, since_s in self._unseen.items() if since_s < began_s and each.link.is_open()]:
            del self._unseen[session]
            self._waiting.add(session)

    def has_given_up(self, session: SessionSender) -> bool:
        """Return whether the writes of `session` have to be dropped."""
        if session in self._waiting and session.link.is_open() is False:
            session.has_given_up = True
        return session.has_given_up

    def _tick(self) -> None:
        self.look()
        self._timer = self._loop.call_later(_LOOK_EVERY_S, self._tick) if self._unseen else None
