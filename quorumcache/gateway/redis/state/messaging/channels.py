"""Passes published messages to the subscribers at this gateway."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Protocol

from quorumcache.client.redis_data.globs import Glob
from quorumcache.gateway.redis.protocol.encoding import Push


class Subscriber(Protocol):
    """A session's subscriptions, and the function that sends it a message."""

    channels: set[bytes]
    patterns: set[bytes]
    push: Callable[[Any], None]


class Channels:
    """Keeps which sessions subscribed to which channels and patterns."""

    def __init__(self) -> None:
        self.channels: dict[bytes, set[Subscriber]] = {}
        self.patterns: dict[bytes, tuple[Glob, set[Subscriber]]] = {}

    def subscribe(self, session: Subscriber, channel: bytes) -> None:
        """Subscribe a session to a channel."""
        session.channels.add(channel)
        self.channels.setdefault(channel, set()).add(session)

    def unsubscribe(self, session: Subscriber, channel: bytes) -> None:
        """End a session's subscription to a channel, if it has one."""
        session.channels.discard(channel)
        listening = self.channels.get(channel)
        if listening is not None:
            listening.discard(session)
            if not listening:
                del self.channels[channel]

    def subscribe_pattern(self, session: Subscriber, pattern: bytes) -> None:
        """Subscribe a session to all channels that match a pattern."""
        session.patterns.add(pattern)
        if pattern not in self.patterns:
            self.patterns[pattern] = (Glob(pattern), set())
        self.patterns[pattern][1].add(session)

    def unsubscribe_pattern(self, session: Subscriber, pattern: bytes) -> None:
        """End a session's subscription to a pattern, if it has one."""
        session.patterns.discard(pattern)
        found = self.patterns.get(pattern)
        if found is not None:
            found[1].discard(session)
            if not found[1]:
                del self.patterns[pattern]

    def receivers(self, channel: bytes) -> int:
        """Return how many subscribers a message on the channel would reach."""
        matching = (len(sessions) for glob, sessions in self.patterns.values() if glob.matches(channel))
        return len(self.channels.get(channel, ())) + sum(matching)

    def publish(self, channel: bytes, message: bytes) -> int:
        """Send a message to all subscribers of the channel, and return how many there are."""
        told = 0
        for session in list(self.channels.get(channel, ())):
            session.push(Push([b"message", channel, message]))
            told += 1
        for pattern, (glob, sessions) in list(self.patterns.items()):
            if glob.matches(channel):
                for session in list(sessions):
                    session.push(Push([b"pmessage", pattern, channel, message]))
                    told += 1
        return told

    def forget(self, session: Subscriber) -> None:
        """End all subscriptions of a session that has ended."""
        for channel in list(session.channels):
            self.unsubscribe(session, channel)
        for pattern in list(session.patterns):
            self.unsubscribe_pattern(session, pattern)
