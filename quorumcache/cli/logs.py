"""The log options of the commands that run as services."""

import logging
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Annotated, Literal

import typer

from quorumcache.cli import exit_codes
from quorumcache.cli.durations import duration_option
from quorumcache.cli.output import say, shown_lines
from quorumcache.errors import QuorumCacheError
from quorumcache.telemetry.json_logs import JsonFormatter
from quorumcache.telemetry.timings import SLOW_MS_DEFAULT, Timings

LogFormatOption = Annotated[
    Literal["text", "json"], typer.Option(help="The format of the log on standard error. json is one object a line.")
]
SlowOption = Annotated[
    int,
    duration_option(
        unit="milliseconds",
        is_whole=True,
        min=1,
        max=3_600_000,
        help="Log operations that take longer than this many milliseconds.",
    ),
]


class _TextFormatter(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        return shown_lines(super().format(record))


@contextmanager
def service_log(log_format: str, slow_ms: int = SLOW_MS_DEFAULT) -> Iterator[None]:
    """Log to standard error while the block runs. In JSON, an error that ends the service is a log line too."""
    handler = logging.StreamHandler()
    root = logging.getLogger()
    is_json = log_format == "json"
    handler.setFormatter(JsonFormatter() if is_json else _TextFormatter("%(asctime)s %(levelname)s %(message)s"))
    level, slow_s, Timings.slow_s = root.level, Timings.slow_s, slow_ms / 1000
    root.addHandler(handler)
    root.setLevel(logging.INFO)
    try:
        yield
    except QuorumCacheError as error:
        if not is_json:
            raise
        logging.getLogger("quorumcache").error("%s", error, extra={"event": "failed"})
        raise typer.Exit(exit_codes.code_of(error)) from None
    finally:
        root.removeHandler(handler)
        root.setLevel(level)
        Timings.slow_s = slow_s


def announce(log_format: str, message: str) -> None:
    """Say what a gateway serves. As text, the line has no time or level, because scripts read the port from it."""
    if log_format == "json":
        logging.getLogger("quorumcache").info("%s", message, extra={"event": "started"})
    else:
        say(message, err=True)
