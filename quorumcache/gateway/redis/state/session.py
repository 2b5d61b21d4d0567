"""One client connection's state: its database, transaction and subscriptions."""

import asyncio
import time
from collections.abc import Callable
from typing import Any, Final, Protocol

from quorumcache.gateway.redis.state.messaging.tracking import Tracker
from quorumcache.gateway.redis.state.shared import SharedState
from quorumcache.gateway.redis.state.watched import Watched
from quorumcache.redis_store.executor.memory import ReplyMemory

#: The limit of commands of one connection that run together. Further ones run afterwards.
CALLS_MAX: Final = 128
#: The limit of one connection's subscriptions.
SUBSCRIPTIONS_MAX: Final = 4096
#: The limit of patterns among them. Every published message is compared with each pattern.
PATTERNS_MAX: Final = 256


class SessionLink(Protocol):
    """The connection of a session."""

    def push(self, message: Any) -> None:
        """Send a message other than a reply."""

    def hold(self, until: asyncio.Future[None]) -> None:
        """Keep replies back until the future ends. Later commands run meanwhile."""

    def abort(self) -> None:
        """Close the connection at once."""

    def is_open(self) -> bool | None:
        """Return whether the client's side is still open, or None if unread requests hide that."""


class Session:
    """One client's session."""

    def __init__(self, gateway: SharedState, number: int, address: str, link: SessionLink) -> None:
        self.gateway = gateway
        self.id = number
        self.address = address
        self.link = link
        self.push: Callable[[Any], None] = link.push
        #: Monotonic times: of the connection's start, and of the start of its last command.
        self.began_s = self.active_s = time.monotonic()
        #: Whether all running commands are PUBLISH. They can then share one read of the other gateways' subscribers.
        self.only_publishes = False
        #: Ends the wait of a blocked command. None if no command waits.
        self.unblock: Callable[..., None] | None = None
        self.library = ("", "")
        self.last_command = ""
        #: The names of the commands that the present batch has run.
        self.ran: list[str] = []
        self.is_ending = False
        #: Whether the running command came after CLIENT REPLY SKIP.
        self.is_skipped = False
        #: Whether the client has closed its connection after waiting for a write (departures.py).
        self.has_given_up = False
        self.channels: set[bytes] = set()
        self.patterns: set[bytes] = set()
        self.shard_channels: set[bytes] = set()
        self.is_authenticated = gateway.settings.password is None
        self.failures = 0
        self.memory = ReplyMemory(gateway.replies)
        #: The size of the replies to the commands that are running, and the bytes that MGET among them has read.
        self.replies_bytes = self.read_bytes = 0
        self.watched = Watched()
        self.reset()

    def reset(self) -> None:
        """Return to the state of a new connection, but keep the authentication."""
        self.name = b""
        self.resp3 = False
        #: "on", "off" or "skip", by CLIENT REPLY.
        self.reply_mode = "on"
        self.database = 0
        self.leave_transaction()

    def leave_transaction(self) -> None:
        """Forget the commands that MULTI queued, and the watched keys."""
        self.queue: list[list[bytes]] | None = None
        self.queue_bytes = 0
        self.is_aborted = False
        self.unwatch()

    def unwatch(self) -> None:
        """Forget the watched keys."""
        self.watched.end()
        self.watched = Watched()

    def announce(self) -> None:
        """Tell other gateways of changed subscriptions. The client gets its confirmation only afterwards."""
        if (announced := self.gateway.notifications.relay.announce()) is not None:
            self.link.hold(announced)

    def stop_listening(self) -> None:
        """End the subscriptions, the tracking and MONITOR."""
        if self.subscriptions:
            self.gateway.channels.forget(self)
            self.announce()
        self.gateway.notifications.tracking.end(self.id)
        self.gateway.activity.monitors.pop(self.id, None)

    def ran_in_script(self, words: list[bytes]) -> None:
        """Show a command of a committed script to monitors."""
        self.gateway.activity.show(self.database, "lua", words)

    @property
    def tracker(self) -> Tracker | None:
        """The options of CLIENT TRACKING, or None if tracking is off."""
        return self.gateway.notifications.tracking.trackers.get(self.id)

    @property
    def is_monitor(self) -> bool:
        """Whether the client has sent MONITOR."""
        return self.id in self.gateway.activity.monitors

    @property
    def is_ordinary(self) -> bool:
        """Whether the client has authenticated, and is neither in a transaction nor a subscriber."""
        is_subscriber = self.channels or self.patterns or self.shard_channels
        return self.is_authenticated and self.queue is None and not is_subscriber

    @property
    def is_observed(self) -> bool:
        """Whether a monitor or the tracking needs to know the session's commands."""
        return bool(self.gateway.activity.monitors or self.tracker)

    @property
    def calls_max(self) -> int:
        """How many commands may run together now. If their replies are large, it is fewer."""
        return min(CALLS_MAX, self.memory.reads_max)

    @property
    def subscriptions(self) -> int:
        """The number of the client's channels, patterns and shard channels."""
        return len(self.channels) + len(self.patterns) + len(self.shard_channels)
