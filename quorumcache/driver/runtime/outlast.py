"""A wait that a cancellation does not cut short."""

import asyncio
import sys
from collections.abc import Callable, Sequence
from contextlib import nullcontext
from typing import Any


async def outlast(parts: Sequence[asyncio.Future[Any]], on_cancel: Callable[[], object] = lambda: None) -> None:
    """Wait until `parts` have ended. A cancellation calls `on_cancel`, and is raised only afterwards."""
    cancelled = None
    anyio = sys.modules.get("anyio")
    while running := [part for part in parts if not part.done()]:
        try:
            # anyio cancels again in each loop iteration. That would break the parts' cleanup, and waste CPU time.
            with nullcontext() if anyio is None else anyio.CancelScope(shield=True):
                await asyncio.wait(running)
        except asyncio.CancelledError as error:
            cancelled = error
            on_cancel()
    if cancelled is not None:
        raise cancelled
