"""Cuts a connection's requests into batches that run together, and reports each batch to monitors, the slow log and
tracking.
"""

import time

from quorumcache.gateway.redis.execution.table import COMMANDS, Command, find
from quorumcache.gateway.redis.protocol.parsing import Oversized, ProtocolViolation, RequestParser
from quorumcache.gateway.redis.state.session import CALLS_MAX, Session


class Batches:
    """The batches of `session`. Call `take`, run the requests, and call `finish`."""

    def __init__(self, session: Session, requests: RequestParser) -> None:
        self._session = session
        self._requests = requests
        #: The request or error that did not fit into the last batch.
        self._ahead: list[bytes] | None = None
        self._error: ProtocolViolation | None = None
        #: The known commands of the running batch.
        self._commands: list[tuple[Command, list[bytes]]] = []
        self._tracked: list[bytes] = []
        #: Whether the running batch is a command that may wait for other clients.
        self.may_block = False

    @property
    def is_empty(self) -> bool:
        """Whether nothing is left over from the last batch."""
        return self._ahead is None and self._error is None

    def has_more(self) -> bool:
        """Return whether any part of a request has arrived behind the last batch."""
        if self.is_empty and not self._requests.is_empty:
            self._ahead = self._next(has_earlier=True)
        return not self.is_empty or not self._requests.is_empty

    def take_gets(self) -> list[bytes]:
        """Return the keys of the next batch if it has only GETs that nobody observes. Otherwise call `take`."""
        session = self._session
        if not self.is_empty or session.reply_mode != "on" or not session.is_ordinary or session.is_observed:
            return []
        if keys := self._requests.next_gets(session.calls_max):
            session.active_s = time.monotonic()
            session.only_publishes = False
            session.is_skipped = False
            self._commands.append((COMMANDS[b"get"], [b"GET", keys[-1]]))  # The slow log shows the last command.
        return keys

    def take(self) -> list[list[bytes]]:
        """Return the next batch, which is empty if more bytes are needed. Raises ProtocolViolation."""
        if self._error is not None:
            raise self._error
        session = self._session
        tracker = session.tracker
        room = 1 if session.reply_mode == "skip" or (tracker and tracker.has_exception) else session.calls_max
        batch: list[list[bytes]] = []
        publishes = 0
        while room > 0 and (request := self._next(bool(batch))) is not None:
            command = find(request[0])
            may_block = command is not None and "blocking" in command.flags
            if may_block or ("separate" in command.flags if command else type(request) is Oversized):
                if batch:
                    self._ahead = request
                    break
                room = 0
            batch.append(request)
            self.may_block = may_block
            if command is not None:
                self._commands.append((command, request))
                publishes += command.name == "publish"
                if publishes == len(batch) < CALLS_MAX and room > 1:
                    continue  # `room` bounds the size of replies, and replies to PUBLISH are tiny.
            room -= 1 + len(request) // 8  # A command with many keys may have as large a reply as several commands.
        if batch:
            session.active_s, session.only_publishes = time.monotonic(), publishes == len(batch)
            session.is_skipped = session.reply_mode == "skip"
            if session.is_skipped:
                session.reply_mode = "on"
            if (tracker or session.gateway.activity.monitors) and session.is_authenticated:
                self._report()
        return batch

    def finish(self) -> bool:
        """Note that the batch has run. Return whether the client wants the replies."""
        session = self._session
        gateway = self._session.gateway
        commands = self._commands
        self._commands = []
        took_s = 0.0 if self.may_block else time.monotonic() - session.active_s
        if session.ran:
            gateway.counts.note_calls(session.ran, None if self.may_block else took_s)
            session.ran = []
        if commands and 0 <= gateway.activity.slower_than_us <= took_s * 1e6 and session.is_authenticated:
            gateway.activity.log_slow(commands[-1][1], int(took_s * 1e6), session.address, session.name)
        if (tracker := session.tracker) is not None:
            # Track the keys again. An invalidation during the batch ends a key's tracking, but a later command of the
            # batch may have read the new value, which the client will cache.
            gateway.notifications.tracking.remember(session.id, self._tracked)
            if session.queue is None and not (commands and commands[0][0].name == "client"):
                tracker.has_exception = False
        self.may_block = False
        self._tracked = []
        return session.reply_mode == "on" and not session.is_skipped

    def _next(self, has_earlier: bool) -> list[bytes] | None:
        request = self._ahead
        self._ahead = None
        try:
            return request or self._requests.next()
        except ProtocolViolation as error:
            self._error = error
            if not has_earlier:
                raise
            return None  # Answer the valid requests before it first.

    def _report(self) -> None:
        session = self._session
        gateway = self._session.gateway
        is_tracking = session.tracker is not None and session.tracker.wants_reads
        for command, words in self._commands:
            if "admin" not in command.flags:
                gateway.activity.show(session.database, session.address, words)
            if is_tracking:
                for each in (session.queue or ()) if command.name == "exec" else (words,):
                    self._tracked += _keys_read(each)
        gateway.notifications.tracking.remember(session.id, self._tracked)


def _keys_read(words: list[bytes]) -> list[bytes]:
    """Return the keys whose values a client may cache after this request. A script counts as reading its KEYS."""
    command = find(words[0])
    if command is None or command.check(words) or not ("readonly" in command.flags or command.group == "scripting"):
        return []
    return command.keys_of(words)
