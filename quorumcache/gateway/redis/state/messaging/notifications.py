"""Turns changes of keys into keyspace events and invalidations.

Changes come from two sources:

- *Named* changes: a gateway knows the events of its own commits, such as `lpush`. The relay (relay.py) brings those of
  other gateways.
- *Observed* changes: followers (follower.py) watch the namespaces, so they also see the writes of Python clients. They
  run only while somebody listens.

An observed change becomes an event only if no gateway has named the same change.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from quorumcache.client import Client
from quorumcache.core.client.transaction.marks import version_of
from quorumcache.core.model import SALT_BYTES
from quorumcache.gateway.redis.state.messaging.background import BackgroundTasks, wait_for
from quorumcache.gateway.redis.state.messaging.channels import Channels
from quorumcache.gateway.redis.state.messaging.directory import Interest
from quorumcache.gateway.redis.state.messaging.follower import NamespaceFollower, Observed
from quorumcache.gateway.redis.state.messaging.relay import KeyEvents, News, Published, Relay
from quorumcache.gateway.redis.state.messaging.tracking import Tracking
from quorumcache.redis_store.database import STRING, Database
from quorumcache.redis_store.records import head_of

#: The classes that "A" stands for.
_ALL_CLASSES: Final = "g$lshzxetd"
_NAMED: Final = {
    "g": b"del expire persist rename_from rename_to move_from move_to copy_to restore",
    "$": b"set setrange setbit incrby incrbyfloat append pfadd",
    "l": b"sortstore rpush rpop",
    "z": b"georadiusstore geosearchstore",
    "x": b"expired",
    "e": b"evicted",
    "n": b"new",
}
_CLASSES: Final = {event: letter for letter, events in _NAMED.items() for event in events.split()}

#: The prefix of the channels for keyspace events, and of patterns for them.
_EVENTS_PREFIX: Final = b"__key"
_FLUSH: Final = b"flushdb"
#: How long an observed change waits for a gateway to name it.
NAMING_S: Final = 0.5
#: How long `begin` waits at most for the followers to read the expiry times of the keys that already exist.
_SCAN_WAIT_S: Final = 1.0
_HISTORIES_MAX: Final = 1 << 16
_NAMED_VERSIONS_MAX: Final = 4


def class_of(event: bytes) -> str:
    """Return the letter of an event's class. Most events of a collection begin with that letter."""
    return _CLASSES.get(event) or event[:1].decode("latin-1").replace("x", "t")


def parse_letters(text: str) -> str:
    """Return the chosen letters in Redis's order, with "A" spelled out. Raises ValueError."""
    chosen = text.replace("A", _ALL_CLASSES)
    known = _ALL_CLASSES + "nKEm"
    if set(chosen) - set(known):
        raise ValueError("Invalid event class character. Use 'Ag$lshzxeKEtmdn'.")
    return "".join(letter for letter in known if letter in chosen)


def show_letters(letters: str) -> str:
    """Return the result of `parse_letters` as CONFIG GET shows it."""
    return letters.replace(_ALL_CLASSES, "A")


@dataclass(slots=True)
class _History:
    """The last reports about an exact key. A deleted key has an empty version."""

    #: Versions that need no further event.
    named: tuple[bytes, ...] = ()
    named_s: float = 0.0
    #: The version that needs no further invalidation.
    invalidated: bytes = b""


class Notifications:
    """Reports the changes in `databases` to `channels` and to tracking clients."""

    def __init__(self, client: Client, channels: Channels, databases: list[Database]) -> None:
        self._client = client = client.namespace(serializer="bytes")
        self._channels = channels
        self._databases = databases
        self.relay = Relay(
            _relay_client(client, min(databases, key=lambda each: each.number)), self.interest, self._deliver
        )
        self.tracking = Tracking()
        #: The setting `notify-keyspace-events`, and whether a client has set it.
        self.letters = parse_letters("AKE")
        self.is_configured = False
        self._wants_events = False
        self._followers: list[NamespaceFollower] = []
        self._background = BackgroundTasks()
        self._beginning = asyncio.Lock()
        self._histories: OrderedDict[bytes, _History] = OrderedDict()

    # --- starting and stopping ---

    @property
    def are_running(self) -> bool:
        """Whether the followers run."""
        return bool(self._followers)

    async def begin_for(self, names: Iterable[bytes]) -> None:
        """Start keyspace events if one of these channels or patterns asks for them."""
        if self._ask_for_events(names):
            await self.begin()
            self._wants_events = True

    async def begin(self) -> None:
        """Start the followers. They observe every later change. Raises the errors of `Client.watch`."""
        async with self._beginning:
            if self._followers:
                return
            places: dict[str, tuple[Client, str, list[Database]]] = {}
            for database in self._databases:
                for kind, space in ((STRING, database.strings), *database.collections.items()):
                    if space.namespace not in places:
                        places[space.namespace] = (self._client.within(space.namespace), kind, [])
                    places[space.namespace][2].append(database)
            followers = [NamespaceFollower(*place, self._observed, self._gap) for place in places.values()]
            for follower in followers:
                await follower.watch.__aenter__()
            self._followers = followers
            for follower in followers:
                follower.run_in(self._background)
            try:
                await asyncio.gather(*(wait_for(follower.scanned, _SCAN_WAIT_S) for follower in followers))
            finally:
                for follower in followers:
                    follower.is_relied_on = True

    async def end_if_idle(self) -> None:
        """Stop the followers if nobody listens any longer."""
        async with self._beginning:
            self._wants_events = self._ask_for_events((*self._channels.channels, *self._channels.patterns))
            if not self._wants_events and not self.tracking.trackers:
                await self._end()

    async def stop(self) -> None:
        """Stop the followers and the relay."""
        await self._end()
        await self.relay.stop()

    async def _end(self) -> None:
        followers = self._followers
        self._followers = []
        await self._background.stop()
        for follower in followers:
            follower.watch.close()
        self._histories.clear()

    def _ask_for_events(self, names: Iterable[bytes]) -> bool:
        starts = (_EVENTS_PREFIX, b"*", b"_*", b"__*") if self.is_configured else _EVENTS_PREFIX
        return any(name.startswith(starts) for name in names)

    def interest(self) -> Interest:
        """Return the subscriptions at this gateway."""
        channels = {name: len(sessions) for name, sessions in self._channels.channels.items()}
        patterns = {name: len(sessions) for name, (_, sessions) in self._channels.patterns.items()}
        shards = {name: len(sessions) for name, sessions in self._channels.shard_channels.items()}
        return Interest(channels, patterns, self._ask_for_events((*channels, *patterns)), shard_channels=shards)

    # --- named changes ---

    def committed(self, events: list[tuple[int, bytes, bytes, int]], versions: dict[bytes, bytes]) -> None:
        """Report a commit of this gateway. `KeyEvents` describes the arguments."""
        if not events and not versions:
            return
        news = KeyEvents(events, versions)
        self.relay.post(news, time.monotonic())
        if not self._followers:
            return
        self._deliver(news)
        writers: dict[bytes, int] = {}
        for _, key, event, session_id in events:
            if event == _FLUSH:
                self.tracking.invalidate_all()
            else:
                writers[key] = session_id if writers.get(key, session_id) == session_id else 0
        for key, session_id in writers.items():
            self.tracking.invalidate(key, session_id)
        # Remember these versions, so that the followers do not invalidate the keys again. Only keys with an event were
        # invalidated above, so skip this if a written slot had no event.
        if len(writers) >= len(versions):
            for slot, version in versions.items():
                self._history(slot).invalidated = version

    def _deliver(self, news: News) -> None:
        if isinstance(news, Published):
            self._channels.publish(news.channel, news.message, is_shard=news.is_shard)
        elif self._wants_events:
            for slot, version in news.versions.items():
                history = self._history(slot)
                history.named, history.named_s = (*history.named, version)[-_NAMED_VERSIONS_MAX:], time.monotonic()
            for number, key, event, _ in news.events:
                self._publish(number, key, event)

    # --- observed changes ---

    def _observed(self, change: Observed) -> None:
        database, key, kind, event, found = change
        if not database.is_exact or event not in (b"set", b"del"):
            self.tracking.invalidate(key)
            self._publish(database.number, key, event)
            return
        history = self._history(database.string_slot(key))
        version = b"" if found is None else version_of(found.header)
        # Two deletions have the same version, and a client may have cached a value between them.
        if not version or version != history.invalidated:
            history.invalidated = version
            self.tracking.invalidate(key)
        since_s = time.monotonic()
        if kind != STRING or (event == b"set" and found is None):
            # There is no version to compare: the key is outside the exact namespace, or its value is gone already. So
            # any named change of the key in the last `NAMING_S` counts as this change.
            since_s -= NAMING_S
        elif version in history.named:
            history.named = history.named[history.named.index(version) :]
            return
        elif found is not None and self.relay.is_on and head_of(found.salted[SALT_BYTES:]):
            return  # The value is a collection's root. Only gateways write roots, and they report their own events.
        else:
            history.named = (version,)

        def publish_unless_named() -> None:
            if history.named_s < since_s:
                self._publish(database.number, key, event)

        if self._wants_events:
            asyncio.get_running_loop().call_later(NAMING_S, publish_unless_named)

    def _history(self, slot: bytes) -> _History:
        history = self._histories[slot] = self._histories.pop(slot, _History())
        if len(self._histories) > _HISTORIES_MAX:
            self._histories.popitem(last=False)
        return history

    def _gap(self, reason: str) -> None:
        self.tracking.invalidate_all()
        if self._wants_events:
            for number in sorted({database.number for database in self._databases}):
                self._channels.publish(b"__keyevent@%d__:gap" % number, reason.encode())

    def _publish(self, number: int, key: bytes, event: bytes) -> None:
        if self._wants_events and event and class_of(event) in self.letters:
            if "K" in self.letters:
                self._channels.publish(b"__keyspace@%d__:%b" % (number, key), event)
            if "E" in self.letters:
                self._channels.publish(b"__keyevent@%d__:%b" % (number, event), key)


def _relay_client(client: Client, database: Database) -> Client:
    """Return a client of the database's namespace if that is exact, or else of the cluster's first exact one."""
    exact = [info.name for info in client.configuration.namespaces if info.type == "exact"]
    return client.within(database.strings.namespace if database.is_exact or not exact else exact[0])
