"""Options that name an address to listen on, and the port for a gateway's metrics."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Annotated

import typer

from quorumcache.cli.exit_codes import CannotListen
from quorumcache.errors import Misuse

if TYPE_CHECKING:
    from quorumcache.gateway.monitoring import Monitoring

MetricsListenOption = Annotated[
    str | None,
    typer.Option(
        metavar="HOST:PORT",
        help="Serve /metrics, /healthz and /readyz at this address, such as 0.0.0.0:7412. It gives no access to keys.",
        show_default=False,
    ),
]


def listen_address(option: str, text: str | None) -> tuple[str, int] | None:
    """Return the host and the port in the `text` of `option`, or None if the option was not given."""
    if text is None:
        return None
    host, _, port = text.rpartition(":")
    if not host or not (port.isascii() and port.isdigit() and len(port) < 10) or not 0 < int(port) < 65536:
        raise Misuse(f"{option} {text[:300]}: is not HOST:PORT with a port of 1 to 65535, like 0.0.0.0:7411")
    return host.strip("[]"), int(port)


@asynccontextmanager
async def monitored(monitoring: Monitoring, address: tuple[str, int] | None) -> AsyncIterator[None]:
    """Serve the pages of `monitoring` while the block runs, unless `address` is None."""
    from quorumcache.cli.event_loops import words_of

    try:
        listener = await monitoring.listen(*address) if address else None
    except OSError as problem:
        raise CannotListen(f"cannot listen at --metrics-listen: {words_of(problem)}. Choose another address") from None
    try:
        yield
    finally:
        if listener is not None:
            await listener.stop()
