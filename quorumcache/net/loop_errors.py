"""The exception handler for the event loops of nodes and commands."""

import asyncio
from traceback import walk_tb
from typing import Any


def ignore_closed_connections(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
    """Handle the errors of an event loop, but ignore two harmless ones of uvloop.

    uvloop may still write to a TLS connection that was just closed, and reports that as a fatal error. Clients close
    connections in this way when an epoch begins. It also reports a TLS handshake that was reset after nobody waited
    for it any longer. That happens after a process was paused.
    """
    error = context.get("exception")
    is_late_write = isinstance(error, RuntimeError) and "the handler is closed" in str(error)
    is_late_reset = isinstance(error, ConnectionResetError) and any(
        frame.f_code.co_name.endswith("_on_handshake_complete") for frame, _ in walk_tb(error.__traceback__)
    )
    if not (is_late_write or is_late_reset):
        loop.default_exception_handler(context)
