"""Traces of a client's operations, and their export to OpenTelemetry.

A trace never gets keys or values, because they may be secret.
"""

from __future__ import annotations  # noqa: TID251

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Protocol

from quorumcache.errors import Misuse
from quorumcache.version import VERSION

if TYPE_CHECKING:
    from opentelemetry.trace import TracerProvider


class Trace(Protocol):
    """Receives a report of each operation."""

    def operation(self, name: str, namespace: str, keys: int) -> AbstractContextManager[Callable[[str], None]]:
        """Return a context manager that the client enters during one operation. `keys` is the number of its keys.

        `name` is "read", "write", "read_many", "write_many", "load", or "list" for one page of a listing, with 0 keys.
        The manager yields a function, which the client calls with the outcome: "found", "missed", "written",
        "unchanged", "loaded", "listed" or "mixed". If any key has failed, the outcome is "unavailable", "unknown",
        "denied" or "mismatch". An exception passes through the manager.
        """


class OpenTelemetry:
    """A `Trace` that makes a span of each operation: `client.namespace(trace=OpenTelemetry())`.

    Spans are of kind CLIENT, named as "quorumcache read", with the attributes `db.system.name`, `db.namespace`,
    `db.operation.name`, `db.operation.batch.size`, `quorumcache.outcome` and `error.type`; never with keys or values.
    Needs `pip install "quorumcache[opentelemetry]"`. The application's SDK exports the spans.
    """

    def __init__(self, provider: TracerProvider | None = None) -> None:
        """Send spans to `provider`, by default the global one. Raises Misuse if OpenTelemetry is not installed."""
        try:
            from opentelemetry import trace
        except ImportError:
            raise Misuse('tracing needs OpenTelemetry: pip install "quorumcache[opentelemetry]"') from None
        self._kind = trace.SpanKind.CLIENT
        self._failed = trace.StatusCode.ERROR
        self._tracer = trace.get_tracer("quorumcache", VERSION, provider)

    @contextmanager
    def operation(self, name: str, namespace: str, keys: int) -> Iterator[Callable[[str], None]]:
        """See `Trace.operation`."""
        attributes: dict[str, str | int] = {
            "db.system.name": "quorumcache",
            "db.namespace": namespace,
            "db.operation.name": name,
        }
        if name.endswith("_many"):
            attributes["db.operation.batch.size"] = keys
        # The text of an exception may have keys or values, so the span gets only its type.
        with self._tracer.start_as_current_span(
            f"quorumcache {name}",
            kind=self._kind,
            attributes=attributes,
            record_exception=False,
            set_status_on_exception=False,
        ) as span:

            def ended(word: str) -> None:
                span.set_attribute("quorumcache.outcome", word)
                if word in ("unavailable", "unknown", "denied", "mismatch"):
                    span.set_attribute("error.type", word)
                    span.set_status(self._failed, word)

            try:
                yield ended
            except Exception as error:
                kind = type(error)
                module = "" if kind.__module__ == "builtins" else f"{kind.__module__}."
                span.set_attribute("error.type", module + kind.__qualname__)
                span.set_status(self._failed)
                raise
