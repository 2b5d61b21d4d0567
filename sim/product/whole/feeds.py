"""A caller of the HTTP gateway's feed, who keeps a copy as the manual says. It skips aiohttp's server."""

import asyncio
import json
from random import Random
from typing import Any
from urllib.parse import unquote, unquote_to_bytes

from quorumcache.client import Client
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.gateway.feeds import Feeds


class FeedCopy:
    """A dict that follows a feed. `draw` chooses how long it pauses after each piece of the stream."""

    def __init__(self, draw: Random) -> None:
        self._draw = draw
        self._values: dict[str, Any] = {}
        self._is_ready = False

    def current(self) -> dict[str, Any] | None:
        """Return the values in the form that a client reads, or None if the copy is not ready."""
        return self._values if self._is_ready else None

    async def follow(self, client: Client[Any], prefix: str, refresh_s: float) -> None:
        """Apply the events for ever."""
        unread = b""
        async with Feeds(refresh_s).joined(operations_of(client), prefix.encode()) as caller:
            async for chunk in caller.chunks():
                *events, unread = (unread + chunk).split(b"\n\n")
                for event in events:
                    self._apply(event.decode())
                await asyncio.sleep(self._draw.choice((0, 0, 0.05, 0.5)))
        raise AssertionError("the feed has ended")

    def _apply(self, event: str) -> None:
        name, text = (line.partition(": ")[2] for line in event.split("\n"))
        data = json.loads(text)
        if name == "put":
            self._values[_text(data["key"])] = _value_in(data)
        elif name == "delete":
            self._values.pop(_text(data["key"]), None)
        else:
            self._is_ready = name == "ready"
            if name == "reset":
                self._values = {}


def _text(quoted: str) -> str:
    """Return a name as a client reads it, also if it is not UTF-8."""
    return unquote(quoted, errors="surrogateescape")


def _value_in(data: dict[str, Any]) -> Any:
    if "items" in data:
        return {_text(name): unquote_to_bytes(value) for name, value in data["items"].items()}
    if "members" in data:
        return set(map(_text, data["members"]))
    if "siblings" in data:
        return [unquote_to_bytes(each["value"]) for each in data["siblings"]]
    return unquote_to_bytes(data["value"]) if "etag" in data else data["value"]
