"""Sessions with several nodes at once. Clients, recovering nodes and administrators' commands use them."""

import asyncio
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from types import TracebackType
from typing import Any, Final, Self

import aiohttp
from aiohttp.client_proto import ResponseHandler

from quorumcache.core.config import Configuration
from quorumcache.core.messages import AnyReply, Request
from quorumcache.net.dialing.background import Background
from quorumcache.net.dialing.link import Link
from quorumcache.net.dialing.node_socket import NodeSocket, note_response
from quorumcache.net.dialing.reachability import quorum_margin
from quorumcache.net.dialing.resolver import Resolver
from quorumcache.version import PROTOCOL_MIN
from quorumcache.wire import codec
from quorumcache.wire.keys import SigningKey

#: The connection pool that several links share.
Http = aiohttp.ClientSession
#: By a node's address: the port to dial in place of its own. A local cluster puts its relays there.
Detours = Mapping[str, int]
#: A name is looked up again after this time, because a node may return with another IP address.
_ADDRESS_S_MAX: Final = 1


def open_http(detours: Detours | None = None) -> Http:
    """Return an aiohttp session for links: without proxy, cookies, redirects or an overall time limit."""
    is_standard = isinstance(asyncio.get_running_loop(), asyncio.BaseEventLoop)
    trace = aiohttp.TraceConfig()
    trace.on_request_redirect.append(_refuse_redirect)  # `ws_connect` has no option to forbid redirects.
    trace.on_request_end.append(note_response)
    return aiohttp.ClientSession(
        timeout=aiohttp.ClientTimeout(total=None, connect=5.0),
        cookie_jar=aiohttp.DummyCookieJar(),
        connector=_Dialler(
            detours or {},
            limit=0,
            resolver=Resolver(),
            ttl_dns_cache=_ADDRESS_S_MAX,
            socket_factory=None if is_standard else _HandedOver.open,
        ),
        trust_env=False,
        trace_configs=[trace],
        ws_response_class=NodeSocket,
    )


class _Dialler(aiohttp.TCPConnector):
    """Decides where a node is dialled. A blocking session goes to the socket address that its link has found here."""

    def __init__(self, detours: Detours, **options: Any) -> None:
        super().__init__(**options)
        self._detours = detours

    async def connect(
        self, req: aiohttp.ClientRequest, *arguments: Any, **options: Any
    ) -> aiohttp.connector.Connection:
        if port := self._detours.get(req.url.authority):
            req.url = req.url.with_port(port)
        return await super().connect(req, *arguments, **options)

    async def _wrap_create_connection(
        self, *arguments: Any, **options: Any
    ) -> tuple[asyncio.Transport, ResponseHandler]:
        """Cut a connection whose dial is cancelled just as it opens. aiohttp has no public hook for that.

        The event loop would wait for the peer's TLS shutdown, and may stop before it comes.
        """
        new_protocol, *others = arguments
        protocol: ResponseHandler = new_protocol()
        try:
            return await super()._wrap_create_connection(lambda: protocol, *others, **options)
        except asyncio.CancelledError:
            protocol.abort()
            raise


class _HandedOver(socket.socket):
    """A socket whose descriptor uvloop closes. The garbage collector must not close that descriptor again.

    uvloop 0.23 forgets to detach the socket if the peer resets the connection at once. A second close would then hit
    whichever file or connection has received the descriptor's number since.
    """

    @classmethod
    def open(cls, address: aiohttp.AddrInfoType) -> socket.socket:
        return cls(*address[:3])

    def __del__(self) -> None:
        self.detach()


async def _refuse_redirect(_session: Http, _context: object, redirect: aiohttp.TraceRequestRedirectParams) -> None:
    """Refuse a redirect. A faulty node must not choose which address this process connects to."""
    redirect.response.close()
    raise aiohttp.ClientError("it answered with a redirect, which no node does")


def send_all(links: dict[int, Link], outbox: Iterable[tuple[tuple[int, ...], Request]]) -> dict[int, int]:
    """Encode each request once, and give it to the links of its nodes. Return the sizes by id."""
    sizes = {}
    for nodes, request in outbox:
        encoded = codec.encode(request)
        sizes[request.id] = len(encoded)
        for node in nodes:
            link = links.get(node)
            if link is not None:
                link.send(request.id, encoded)
    return sizes


class Peers:
    """Sessions with the given nodes, as an async context manager. Replies go to `on_reply(node, reply)`.

    `key` is the key that this side proves, or None. `Link` describes `is_wanted`. Nodes and tools use these sessions
    during an upgrade too, so they accept nodes of `PROTOCOL_MIN`.
    """

    def __init__(
        self,
        configuration: Configuration,
        nodes: Sequence[int],
        key: SigningKey | None,
        is_wanted: Callable[[int], bool] = lambda _: True,
        *,
        detours: Detours | None = None,
    ) -> None:
        self.on_reply: Callable[[int, AnyReply], None] = lambda _node, _reply: None
        #: Called with a node a few times a second, while the bytes of a long reply from it arrive.
        self.on_part: Callable[[int], None] = lambda _node: None
        self.links: dict[int, Link] = {}
        self._configuration = configuration
        self._nodes = nodes
        self._key = key
        self._detours = detours
        self._is_wanted = is_wanted
        self._http: aiohttp.ClientSession | None = None
        self._event = asyncio.Event()
        #: Paces the handling of replies. Other work of the same job counts here too.
        self.background = Background()

    async def __aenter__(self) -> Self:
        self._http = open_http(self._detours)
        for node in self._nodes:
            link = Link(
                self._configuration,
                self._configuration.nodes[node],
                self._http,
                on_replies=self._on_replies,
                on_change=self._on_change,
                key=self._key,
                is_wanted=self._is_wanted,
                before_reply=self.background.give_way,
                on_part=lambda node: self.on_part(node),
                protocol=PROTOCOL_MIN,
            )
            self.links[node] = link
            link.start()
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, value: BaseException | None, trace: TracebackType | None
    ) -> None:
        closing = asyncio.create_task(self._close())
        try:
            await asyncio.shield(closing)
        finally:
            await closing  # A caller that is cancelled now still waits, so that no socket stays open.

    async def _close(self) -> None:
        await asyncio.gather(*(link.stop() for link in self.links.values()))
        if self._http is not None:
            await self._http.close()

    def send(self, outbox: Iterable[tuple[tuple[int, ...], Request]]) -> None:
        """Send requests to nodes."""
        send_all(self.links, outbox)

    async def up(self, count: int, *, wait_s_max: float) -> int:
        """Wait until `count` sessions are open, for `wait_s_max` seconds at most. Return how many are open."""
        loop = asyncio.get_running_loop()
        end_s = loop.time() + wait_s_max
        while sum(link.up for link in self.links.values()) < count and loop.time() < end_s:
            await self.heard(end_s - loop.time())
        return sum(link.up for link in self.links.values())

    async def quorums_up(self, *, wait_s_max: float) -> None:
        """Wait until at most f sessions of each group are missing, for `wait_s_max` seconds at most."""
        loop = asyncio.get_running_loop()
        end_s = loop.time() + wait_s_max
        while loop.time() < end_s:
            missing = {node for node, link in self.links.items() if not link.up}
            if quorum_margin(self._configuration, missing) >= 0:
                return
            await self.heard(end_s - loop.time())

    async def heard(self, wait_s_max: float) -> None:
        """Wait until a reply arrives or a session opens or ends, for `wait_s_max` seconds at most."""
        self._event.clear()
        try:
            async with asyncio.timeout(wait_s_max):
                await self._event.wait()
        except TimeoutError:
            return

    def _on_replies(self, node: int, replies: list[AnyReply]) -> None:
        with self.background.working():
            for reply in replies:
                self.on_reply(node, reply)
        self._event.set()

    def _on_change(self, _node: int, _up: bool, _clock_us: int) -> None:
        self._event.set()
