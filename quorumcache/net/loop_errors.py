"""The exception handler for the event loops of nodes and commands."""

from __future__ import annotations

import asyncio
from typing import Any


def ignore_closed_connections(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Handle the errors of an event loop, but ignore a harmless one of uvloop.

    uvloop may still write to a TLS connection that was just closed, and reports that as a fatal error. Clients close
    connections in this way when an epoch begins.
    """
    fault = context.get("exception")
    if not (isinstance(fault, RuntimeError) and "the handler is closed" in str(fault)):
        loop.default_exception_handler(context)
