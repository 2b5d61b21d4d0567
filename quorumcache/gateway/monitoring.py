"""Serves a gateway's `/metrics`, `/healthz` and `/readyz` on a port of their own, which gives no access to keys."""

from collections.abc import Callable

from aiohttp import web

from quorumcache.client import Client
from quorumcache.client.metrics import quorum_margin_of
from quorumcache.net.serving.http_server import Listener, error
from quorumcache.net.serving.open_files import OpenFiles
from quorumcache.telemetry.prometheus import CONTENT_TYPE, Metrics


class Monitoring:
    """The pages that describe the gateway with this `client`. `metrics` is called for each scrape."""

    def __init__(self, client: Client, metrics: Callable[[], Metrics], open_files: OpenFiles | None = None) -> None:
        #: Set when the server has begun to stop.
        self.is_stopping = False
        #: A gateway with an outbox is ready in an outage too.
        self.needs_quorum = True
        self._open_files = open_files
        self._client = client
        self._metrics = metrics

    def add_routes(self, app: web.Application) -> None:
        """Add `/metrics` and `/readyz` to `app`."""
        app.router.add_get("/metrics", self._scrape)
        app.router.add_get("/readyz", self._ready)

    async def listen(self, host: str, port: int) -> Listener:
        """Serve the pages until the caller stops the listener. Raises OSError if the address is not available."""
        app = web.Application()
        listener = Listener(host, port, open_files=self._open_files)
        self.add_routes(app)
        app.router.add_get("/healthz", self._alive)
        await listener.start(app)
        return listener

    async def _scrape(self, _request: web.Request) -> web.Response:
        return web.Response(body=self._metrics().page(), headers={"Content-Type": CONTENT_TYPE})

    async def _ready(self, request: web.Request) -> web.Response:
        if self.is_stopping:
            return error(503, "not_ready", "it stops")
        if self.needs_quorum and quorum_margin_of(self._client) < 0:
            return error(503, "not_ready", f"it has no quorum without {', '.join(self._client.unreachable)}")
        return await self._alive(request)

    async def _alive(self, _request: web.Request) -> web.Response:
        return web.json_response({"ok": True})
