"""Examines a cluster regularly, and serves the dashboard on loopback."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from importlib import resources
from pathlib import Path
from typing import Final

from aiohttp import web

from quorumcache.core.config import Configuration
from quorumcache.dashboard.events import Events
from quorumcache.dashboard.figures import SampleHistory
from quorumcache.dashboard.page import draft_in, render
from quorumcache.gateway.http import refusal_of_web_page
from quorumcache.net.serving.http_server import Listener
from quorumcache.net.serving.open_files import OpenFiles
from quorumcache.ops.examination import Examination
from quorumcache.telemetry.prometheus import CONTENT_TYPE, Metrics

EXAMINE_S: Final = 5.0
_FILES: Final = {"/page.css": "text/css", "/page.js": "text/javascript"}
_PAGE_HEADERS: Final = {
    "Content-Security-Policy": "default-src 'self'; img-src data:; base-uri 'none'; frame-ancestors 'none'",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-store",
}


class Dashboard:
    """Serves the page about the cluster of `trusted` at 127.0.0.1:`port`. Port 0 chooses a free one.

    `examine` examines the cluster of a configuration. The page's commands name `cluster_file`, and a draft is beside
    that file. All browsers see the same examination, so open pages add nothing to the load on the nodes.
    """

    def __init__(
        self,
        trusted: Configuration,
        examine: Callable[[Configuration], Awaitable[Examination]],
        *,
        port: int,
        cluster_file: Path,
    ) -> None:
        self._trusted = trusted
        self._examine = examine
        self._cluster_file = cluster_file
        self.open_files = OpenFiles("dashboard")
        self._listener = Listener("127.0.0.1", port, open_files=self.open_files)
        self._history = SampleHistory()
        self._events = Events()
        self._found: Examination | None = None

    @property
    def url(self) -> str:
        """The address of the page, after `start`."""
        return f"http://{self._listener.host}:{self._listener.port}/"

    async def start(self) -> None:
        """Examine the cluster once, and start to listen. Raises OSError if the port is not available."""
        await self.refresh()
        app = web.Application()
        app.add_routes(web.get(path, self._answer) for path in ("/", "/metrics", *_FILES))
        await self._listener.start(app)

    async def run(self) -> None:
        """Keep the page up to date until the task is cancelled."""
        while True:
            await asyncio.sleep(EXAMINE_S)
            await self.refresh()

    async def refresh(self) -> None:
        """Examine the cluster. The next examination begins at the epoch that this one found."""
        self._found = await self._examine(self._trusted)
        self._trusted = self._found.configuration
        self._history.add(self._found, time.monotonic())
        self._events.add(self._found, time.time())

    async def drain(self) -> int:
        """Take no further request, and answer the begun ones. Return how many browsers still wait after the limit."""
        return await self._listener.drain()

    async def stop(self) -> None:
        """Stop listening."""
        await self._listener.stop()

    async def _answer(self, request: web.Request) -> web.Response:
        if (refusal := refusal_of_web_page(request)) is not None:
            return refusal
        if request.path == "/metrics":
            self.open_files.add_metrics(metrics := Metrics())
            return web.Response(body=metrics.page(), headers={"Content-Type": CONTENT_TYPE})
        if request.path in _FILES:
            body = (resources.files("quorumcache.dashboard") / request.path[1:]).read_bytes()
            return web.Response(body=body, content_type=_FILES[request.path], headers=_PAGE_HEADERS)
        assert self._found is not None
        samples = self._history.samples
        draft = draft_in(self._cluster_file.with_name("next.toml"), self._trusted)
        page = render(self._found, samples, draft, self._events.latest, self._cluster_file)
        age = {"Age": str(int(time.monotonic() - samples[-1].time_s))}
        return web.Response(text=page, content_type="text/html", headers=_PAGE_HEADERS | age)
