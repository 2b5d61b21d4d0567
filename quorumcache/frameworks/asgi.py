"""A middleware for FastAPI, Starlette and other ASGI applications.

app.add_middleware(ScopeMiddleware, cache=cache)
"""

from collections.abc import Awaitable, Callable, MutableMapping
from functools import partial
from typing import Any

from quorumcache.client import Client, SyncClient
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.driver.scopes.scope import Scope
from quorumcache.driver.scopes.scope_block import AsyncBlock
from quorumcache.errors import Misuse, QuorumCacheError

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]


class ScopeMiddleware:
    """Runs each HTTP request in a scope of `cache`, which ends before the response begins.

    So streamed bodies and background tasks make ordinary calls, as WebSockets do.
    """

    def __init__(
        self,
        app: Callable[[Message, Receive, Send], Awaitable[None]],
        cache: Client[Any] | SyncClient[Any],
        *,
        defer_writes: bool = False,
    ) -> None:
        """Raises Misuse unless `cache` is a client."""
        given: object = cache
        if not isinstance(given, Client | SyncClient):
            raise Misuse(f"cache is a {type(cache).__name__}: give the middleware a Client or a SyncClient")
        self._app = app
        self._defers = defer_writes
        self._is_async = isinstance(cache, Client)
        self._client = cache if isinstance(cache, Client) else cache._twin

    async def __call__(self, request: Message, receive: Receive, send: Send) -> None:
        if request["type"] != "http":
            await self._app(request, receive, send)
            return
        connections = (operations_of(self._client).connection,)
        page = request.get("path")
        failures = list[QuorumCacheError]()
        block = AsyncBlock(partial(Scope, connections, self._defers, page, is_in_callers_loop=self._is_async))

        async def send_after_writes(message: Message) -> None:
            if message["type"] == "http.response.start":
                try:
                    await block.finish()
                except QuorumCacheError as failure:
                    failures.append(failure)
                    raise
            await send(message)

        async with block:
            try:
                await self._app(request, receive, send_after_writes)
            except Exception:
                if failures:  # Starlette would hide it behind "response already started".
                    raise failures[0] from None
                raise
