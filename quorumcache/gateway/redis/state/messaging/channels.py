"""Passes published messages to the subscribers at this gateway."""

from collections.abc import Callable
from typing import Any, Protocol

from quorumcache.gateway.redis.protocol.encoding import Push
from quorumcache.redis_store.globs import Glob


class Subscriber(Protocol):
    """A session's subscriptions, and the function that sends it a message."""

    channels: set[bytes]
    patterns: set[bytes]
    shard_channels: set[bytes]
    push: Callable[[Any], None]


#: In the order of their subscriptions. The order of a set would differ between two runs of one seed.
_Subscribers = dict[Subscriber, None]


class Channels:
    """Keeps which sessions subscribed to which channels, patterns and shard channels.

    A shard channel has nothing to do with the channel of the same name, and matches no pattern.
    """

    def __init__(self) -> None:
        self.channels: dict[bytes, _Subscribers] = {}
        self.patterns: dict[bytes, tuple[Glob, _Subscribers]] = {}
        self.shard_channels: dict[bytes, _Subscribers] = {}

    def subscribe(self, session: Subscriber, channel: bytes) -> None:
        """Subscribe a session to a channel."""
        session.channels.add(channel)
        self.channels.setdefault(channel, {})[session] = None

    def unsubscribe(self, session: Subscriber, channel: bytes) -> None:
        """End a session's subscription to a channel, if it has one."""
        session.channels.discard(channel)
        _remove(self.channels, session, channel)

    def subscribe_shard(self, session: Subscriber, channel: bytes) -> None:
        """Subscribe a session to a shard channel."""
        session.shard_channels.add(channel)
        self.shard_channels.setdefault(channel, {})[session] = None

    def unsubscribe_shard(self, session: Subscriber, channel: bytes) -> None:
        """End a session's subscription to a shard channel, if it has one."""
        session.shard_channels.discard(channel)
        _remove(self.shard_channels, session, channel)

    def subscribe_pattern(self, session: Subscriber, pattern: bytes) -> None:
        """Subscribe a session to all channels that match a pattern."""
        session.patterns.add(pattern)
        if pattern not in self.patterns:
            self.patterns[pattern] = (Glob(pattern), {})
        self.patterns[pattern][1][session] = None

    def unsubscribe_pattern(self, session: Subscriber, pattern: bytes) -> None:
        """End a session's subscription to a pattern, if it has one."""
        session.patterns.discard(pattern)
        found = self.patterns.get(pattern)
        if found is not None:
            found[1].pop(session, None)
            if not found[1]:
                del self.patterns[pattern]

    def receivers(self, channel: bytes, *, is_shard: bool = False) -> int:
        """Return how many subscribers a message on the channel would reach."""
        if is_shard:
            return len(self.shard_channels.get(channel, ()))
        matching = (len(sessions) for glob, sessions in self.patterns.values() if glob.matches(channel))
        return len(self.channels.get(channel, ())) + sum(matching)

    def publish(self, channel: bytes, message: bytes, *, is_shard: bool = False) -> int:
        """Send a message to all subscribers of the channel, and return how many there are."""
        told = 0
        for session in list((self.shard_channels if is_shard else self.channels).get(channel, ())):
            session.push(Push([b"smessage" if is_shard else b"message", channel, message]))
            told += 1
        for pattern, (glob, sessions) in () if is_shard else list(self.patterns.items()):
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
        for channel in list(session.shard_channels):
            self.unsubscribe_shard(session, channel)


def _remove(subscribers: dict[bytes, _Subscribers], session: Subscriber, channel: bytes) -> None:
    listening = subscribers.get(channel)
    if listening is not None:
        listening.pop(session, None)
        if not listening:
            del subscribers[channel]
