"""Passes published messages and keyspace events between the gateways of a cluster.

A gateway with subscribers enters them in the directory. A gateway with *news*, a message or the events of a commit,
reads the directory, and writes to the mailboxes of the gateways that want the news. Without such gateways it writes
nothing.
"""

import asyncio
import secrets
import time
from collections.abc import Callable
from typing import ClassVar, Final

import msgspec

from quorumcache.client import Client
from quorumcache.driver.flow.call_queue import unrefused
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.errors import Misuse, PermissionDenied, QuorumCacheError
from quorumcache.gateway.redis.state.messaging.background import BackgroundTasks, log, wait_for
from quorumcache.gateway.redis.state.messaging.directory import LEASE_S, NO_INTEREST, GatewayDirectory, Interest
from quorumcache.gateway.redis.state.messaging.mailbox import PARCEL_BYTES_MAX, Mailbox, Sender

#: PUBLISH waits while more than this is unsent. Commits cannot wait, so their events are dropped above
#: `_OUTBOX_BYTES_MAX`.
_OUTBOX_BYTES_GOAL: Final = 1 << 20
_OUTBOX_BYTES_MAX: Final = PARCEL_BYTES_MAX // 2
_NEWS_BYTES: Final = 128
#: Keyspace events are collected for this time, so that a busy gateway seldom reads the directory.
_COLLECT_S: Final = 0.05
_FAREWELL_S: Final = 1.0
_RECEIVING: Final = "receive messages from other gateways"


class Published(msgspec.Struct, tag=0, array_like=True):
    """The arguments of a PUBLISH."""

    is_shard: ClassVar[bool] = False
    channel: bytes
    message: bytes


class ShardPublished(Published, tag=2):
    """The arguments of an SPUBLISH."""

    is_shard: ClassVar[bool] = True


class KeyEvents(msgspec.Struct, tag=1, array_like=True):
    """The events of a commit (database, key, event, session), and the version of each slot that it wrote."""

    events: list[tuple[int, bytes, bytes, int]]
    versions: dict[bytes, bytes]


News = Published | ShardPublished | KeyEvents


class Relay:
    """One gateway's link to the others, through the namespace of `client`.

    `interest()` returns this gateway's subscriptions, and `deliver` takes the news from other gateways.
    """

    def __init__(self, client: Client, interest: Callable[[], Interest], deliver: Callable[[News], None]) -> None:
        #: False if the gateway cannot write to an exact namespace. Messages then stay within the gateway.
        self.is_on = client.writer is not None and operations_of(client).is_exact
        #: Counts the messages and commits that other gateways may have missed.
        self.lost_count = 0
        self._client = client = client.namespace()
        operations_of(client).stop_counting()
        self._interest = interest
        self._deliver = deliver
        own_id = secrets.token_bytes(8)
        self.directory = GatewayDirectory(client, own_id)
        self._mailbox = Mailbox(client, own_id, self._unpack)
        self._senders: dict[bytes, Sender] = {}
        self._background = BackgroundTasks()
        #: This gateway's entry in the directory. None if its last write may have failed.
        self._entered: Interest | None = NO_INTEREST
        self._entered_s = 0.0
        self._interest_changed = asyncio.Event()
        self._announced: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._outbox: list[News] = []
        self._outbox_bytes = 0
        #: The news in the outbox must reach all who had subscribed by this monotonic time.
        self._posted_s = 0.0
        self._has_news = asyncio.Event()
        self._has_message = asyncio.Event()
        self._sending = asyncio.Lock()

    async def stop(self) -> None:
        """Send the last messages and leave the directory, within a short time."""
        was_on = self.is_on
        self.is_on = False
        try:
            async with asyncio.timeout(_FAREWELL_S):
                if self.directory.others or self._has_message.is_set():
                    await self._send()
                await self._background.stop()
                if was_on and self._entered != NO_INTEREST:
                    await self.directory.enter(NO_INTEREST)
        except (TimeoutError, QuorumCacheError) as error:
            log.info("the gateway stops without telling other gateways: %r", error)
        await self._background.stop()
        self._mailbox.close()

    # --- subscribers ---

    def announce(self) -> asyncio.Future[None] | None:
        """Enter the changed subscriptions in the directory. The future ends after the attempt, even a failed one."""
        if not self.is_on:
            return None
        self._background.repeat("tell other gateways of its subscribers", self._keep_entry)
        self._interest_changed.set()
        return self._announced

    async def _keep_entry(self) -> None:
        renew_s = self._entered_s + LEASE_S / 3
        if self._entered is not None:
            await wait_for(self._interest_changed, None if self._entered == NO_INTEREST else renew_s - time.monotonic())
        self._interest_changed.clear()
        announced, self._announced = self._announced, asyncio.get_running_loop().create_future()
        try:
            interest = self._interest().bounded()
            if interest != self._entered or time.monotonic() >= renew_s:
                self._entered, self._entered_s = None, time.monotonic()
                if _RECEIVING not in self._background.tasks:
                    await self._mailbox.open()
                    self._background.repeat(_RECEIVING, self._mailbox.receive)
                await self.directory.enter(interest)
                self._entered = interest
        except (PermissionDenied, Misuse) as error:
            self._turn_off(error)
        finally:
            announced.set_result(None)

    def _unpack(self, parcel: bytes) -> None:
        try:
            unpacked = msgspec.msgpack.decode(parcel, type=list[News])
        except (msgspec.DecodeError, RecursionError) as error:
            log.warning("dropped a malformed message from another gateway: %s", error)
            return
        for news in unpacked:
            self._deliver(news)

    # --- publishers ---

    async def others(self, since_s: float) -> list[Interest]:
        """Return the subscriptions at other gateways, as of the monotonic time `since_s` or later."""
        try:
            if self.is_on:
                await self.directory.refresh(since_s)
        except PermissionDenied as error:
            self._turn_off(error)
        return list(self.directory.others.values())

    def post(self, news: News, since_s: float) -> None:
        """Send `news` soon. It goes to every gateway that had subscribed to it by the monotonic time `since_s`."""
        if not self.is_on:
            return
        if self._outbox_bytes > _OUTBOX_BYTES_MAX:
            self.lost_count += 1
            return
        if not self._outbox:
            self._background.repeat("send messages to other gateways", self._send_in_time)
            self._has_news.set()
        self._outbox.append(news)
        self._posted_s = max(self._posted_s, since_s)
        if isinstance(news, Published):
            self._outbox_bytes += _NEWS_BYTES + len(news.channel) + len(news.message)
            self._has_message.set()
        else:
            self._outbox_bytes += _NEWS_BYTES + sum([_NEWS_BYTES + 2 * len(event[1]) for event in news.events])

    async def drain(self) -> None:
        """Wait if much is unsent. Raises the errors of the client."""
        if self._outbox_bytes > _OUTBOX_BYTES_GOAL:
            with unrefused():
                await asyncio.shield(self._send())

    async def _send_in_time(self) -> None:
        await self._has_news.wait()
        await wait_for(self._has_message, _COLLECT_S)
        await self._send()

    async def _send(self) -> None:
        async with self._sending:
            outbox = self._outbox
            self._outbox = []
            self._outbox_bytes = 0
            self._has_news.clear()
            self._has_message.clear()
            try:
                await self.directory.refresh(self._posted_s)
                others = self.directory.others
                self._senders = {name: self._senders.get(name) or Sender(self._client, name) for name in others}
                sends = [
                    self._senders[name].send(msgspec.msgpack.encode(wanted))
                    for name, interest in others.items()
                    if (wanted := [news for news in outbox if _wants(interest, news)])
                ]
                for failure in await asyncio.gather(*sends, return_exceptions=True):
                    if failure is not None:
                        raise failure
            except PermissionDenied as error:
                self._turn_off(error)
            except QuorumCacheError:
                self.lost_count += len(outbox)
                raise

    def _turn_off(self, error: Exception) -> None:
        log.warning("messages stay within this gateway until it restarts: %s", error)
        self.is_on, self._entered, self.directory.others = False, NO_INTEREST, {}


def _wants(interest: Interest, news: News) -> bool:
    if isinstance(news, KeyEvents):
        return interest.wants_events
    wants_all = interest.wants_all_shards if news.is_shard else interest.wants_all
    return wants_all or interest.receivers(news.channel, is_shard=news.is_shard) > 0
