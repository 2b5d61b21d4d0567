"""Sends the answers of one session: has them signed and stored, and lets other sessions take turns.

server.py reads the requests, and fair_scheduler.py decides which session runs next.
"""

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import Final, Protocol

from quorumcache.core.messages import Reply, Request
from quorumcache.core.node.held_requests import MAY_WAIT
from quorumcache.core.proofs.ballots import PROOF_BYTES_MAX
from quorumcache.net.serving.fair_scheduler import SLICE_NS, FairScheduler
from quorumcache.net.serving.group_commit import GroupCommit, Stored
from quorumcache.telemetry.timings import Timings
from quorumcache.wire import codec
from quorumcache.wire import handshake as h

#: The target size of a frame of replies. Other sessions get a time slice between two frames.
REPLIES_BYTES_GOAL: Final = 256 << 10
#: To save time, answers faster than this are only sampled for the histograms: one in `_QUICK_WEIGHT`.
_QUICK_NS: Final = 1_000_000
_QUICK_WEIGHT: Final = 11


class Responder(Protocol):
    """The part of a node that makes, signs and stores answers."""

    def handle(self, request: Request, client: bytes) -> Reply | None:
        """Return the reply to a request, or None for no reply.

        `client` is the key that the client has proven, or empty.
        """

    def gather(self) -> Sequence[Reply]:
        """Return a list that will receive the replies that still need a signature.

        Until `sign`, replies may lack signatures.
        """

    def sign(self) -> None:
        """Sign all replies in that list with one signature."""

    def stored(self, answered: Sequence[Request] = ()) -> Stored:
        """Store the effects of all answers since the last call.

        Return True if all that the replies to `answered` show is stored, or an awaitable that ends when it is. Return
        False if storage fails. The requests have to be handled again then.
        """

    def lacking(self, request: Request) -> int:
        """Return how many bytes of values `fetch` has to load for the last answer; 0 if it is complete."""

    def fetch(self) -> bool:
        """Load the values that answers lacked. Return False if that fails."""


class Answers:
    """Collects the answers to a group of requests and sends them together.

    Call `begin`, then `add` with each request and its reply, `pause` whenever `is_long`, and `send` at the end. Do not
    await anything else between `begin` and the next `pause` or `send`, because replies may be incomplete until then.

    `may_hold(request, reply)` is called for the replies to watches and waiters. If it returns True, the reply is
    not sent, because the node keeps the request and answers it later.
    """

    __slots__ = (
        "_began_ns",
        "_channel",
        "_group",
        "_handled",
        "_handler",
        "_late",
        "_may_hold",
        "_parts",
        "_scheduler",
        "_send_bytes",
        "_size",
        "_timings",
        "_to_sign",
        "_unsigned",
        "_wrap",
    )

    def __init__(
        self,
        handler: Responder,
        scheduler: FairScheduler,
        timings: Timings,
        channel: h.Channel,
        send_bytes: Callable[[bytes], Awaitable[None]],
        wrap: Callable[[bytes], Awaitable[bytes | None]] | None,
        may_hold: Callable[[Request, Reply], bool] = lambda request, reply: False,
        group: GroupCommit | None = None,
    ) -> None:
        self._handler = handler
        self._scheduler = scheduler
        self._timings = timings
        self._channel = channel
        self._send_bytes = send_bytes
        self._wrap = wrap
        self._may_hold = may_hold
        self._group = group
        self._parts: list[bytes] = []
        self._handled: list[Request] = []
        self._late: list[tuple[int, Request]] = []
        self._unsigned: list[tuple[int, Reply]] = []
        self._to_sign: Sequence[Reply] = ()
        self._size = self._began_ns = 0

    def begin(self) -> None:
        """Start a group of answers. Call this only when the session has a time slice."""
        if self._handled:  # The previous group has broken off.
            self._forget()
        self._began_ns = time.perf_counter_ns()
        self._to_sign = self._handler.gather()

    def _forget(self) -> None:
        self._parts = []
        self._handled = []
        self._late = []
        self._unsigned = []
        self._size = 0

    def add(self, request: Request, reply: Reply | None) -> None:
        """Add a request and its reply. The reply is None if there is none."""
        parts = self._parts
        to_sign = self._to_sign
        self._handled.append(request)
        if reply is None:
            pass
        elif more := self._handler.lacking(request):
            self._late.append((len(parts), request))
            parts.append(b"")
            self._size += more
        elif to_sign and to_sign[-1] is reply:
            self._unsigned.append((len(parts), reply))
            parts.append(b"")
            self._size += PROOF_BYTES_MAX
        elif type(reply) not in MAY_WAIT or not self._may_hold(request, reply):
            part = codec.encode(reply)
            parts.append(part)
            self._size += len(part)

    def is_long(self) -> bool:
        """Return whether other sessions should get a time slice now."""
        return self._size > REPLIES_BYTES_GOAL or time.perf_counter_ns() - self._began_ns > SLICE_NS

    async def pause(self) -> bool:
        """Send the answers so far, let other sessions run, and begin again. Return False if storage refuses writes."""
        is_stored = await self.send()
        await asyncio.sleep(0)
        await self.begin_when_scheduled()
        return is_stored

    async def begin_when_scheduled(self) -> None:
        """Wait for the session's time slice, then call `begin`."""
        if (time_slice := self._scheduler.wait(self._channel.client)) is not None:
            await time_slice
        self.begin()

    async def send(self, frame_bytes: int = 0) -> bool:
        """Send the replies when they are signed, and when everything that they confirm is stored.

        If storage fails, handle the requests again, send those replies instead, and return False.
        `frame_bytes` is the size of the frame that these replies complete. Only such replies may join a group commit.
        """
        parts = self._parts
        client = self._channel.client
        self._handler.sign()
        for place, reply in self._unsigned:
            parts[place] = codec.encode(reply)
        if self._late:
            parts = self._completed(parts, self._late)
        self._scheduler.used(client, time.perf_counter_ns() - self._began_ns)
        written = self._join_group(frame_bytes) if frame_bytes and self._scheduler.has_waiting(client) else None
        stored = self._handler.stored(self._handled) if written is None else await written
        # There may be no replies yet, for example during a `pause` in the middle of a large request. Then do not wait
        # for storage: the next `send` that has replies will wait.
        if stored is not True and (parts or stored is False):
            parts = await self._when_stored(stored, parts)
        self._count_durations()
        self._forget()  # An idle or slow session must not keep megabytes of requests and replies.
        if parts:
            frame = codec.join(parts)
            del parts
            frame = self._channel.sealer.seal(frame)
            await (self._send_bytes(frame) if self._wrap is None else self._send(frame))
        return stored is not False

    def _join_group(self, frame_bytes: int) -> asyncio.Future[Stored] | None:
        if self._group is None or self._late:  # Fetched values exceed the limit of memory until `stored` is called.
            return None
        return self._group.join(self._handled, frame_bytes + self._size)

    def _count_durations(self) -> None:
        took_ns = time.perf_counter_ns() - self._began_ns
        weight = 1
        if took_ns < _QUICK_NS:
            if took_ns % _QUICK_WEIGHT:  # The remainder serves as a random number.
                return
            weight = _QUICK_WEIGHT
        for request in self._handled:
            self._timings.add(type(request).__name__, took_ns / 1e9, weight)

    def _completed(self, parts: list[bytes], late: list[tuple[int, Request]]) -> list[bytes]:
        """Load all missing values at once, and return the replies with the completed ones in their places."""
        if self._handler.fetch():
            for place, request in late:
                reply = self._handler.handle(request, self._channel.client)
                if reply is not None and not self._handler.lacking(request):
                    parts[place] = codec.encode(reply)
        # If a value cannot be loaded, the node does not answer the request.
        return [part for part in parts if part]

    async def _when_stored(self, stored: Stored, parts: list[bytes]) -> list[bytes]:
        """Return the replies when everything that they confirm is stored, or other replies if storage fails."""
        if stored is False:
            self._handler.sign()  # Another session may have broken off after its `gather`.
            parts = []
            late = []
            for request in self._handled:
                reply = self._handler.handle(request, self._channel.client)
                if self._handler.lacking(request):
                    late.append((len(parts), request))
                    parts.append(b"")
                elif reply is not None:
                    parts.append(codec.encode(reply))
            if late:
                parts = self._completed(parts, late)
            stored = self._handler.stored()
        if not isinstance(stored, bool):
            await stored
        return [] if stored is False else parts

    async def _send(self, frame: bytes) -> None:
        if self._wrap is not None:
            wrapped = await self._wrap(frame)
            if wrapped is None:
                return
            frame = wrapped
        await self._send_bytes(frame)  # http_server.py ends the connection of a client that reads nothing.
