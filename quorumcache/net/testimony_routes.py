"""A node's side of net/testimonies.py. Clients must not load it, because aiohttp's server takes long to import."""

import base64
from collections.abc import Callable

import msgspec
from aiohttp import web

from quorumcache.core.model import Malformed
from quorumcache.net.serving.http_server import error
from quorumcache.net.testimonies import TESTIMONIES_PATH


def routes_of(take: Callable[[bytes], None], held: Callable[[], list[bytes]]) -> list[web.RouteDef]:
    """Return a node's routes. `take` keeps a signed testimony or raises Malformed, and `held` returns all of them."""

    async def on_post(request: web.Request) -> web.Response:
        try:
            take(base64.b64decode(request.headers.get("Testimony", "")))
        except (Malformed, ValueError) as cause:
            return error(400, "bad_request", str(cause))
        return web.Response(status=204)

    async def on_get(_request: web.Request) -> web.Response:
        return web.Response(body=msgspec.msgpack.encode(held()), content_type="application/msgpack")

    return [web.post(TESTIMONIES_PATH, on_post), web.get(TESTIMONIES_PATH, on_get)]
