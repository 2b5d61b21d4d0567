"""Writes the bytes and warnings of commands."""

from __future__ import annotations

import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO

import typer


def write_whole(out: IO[bytes], data: bytes) -> None:
    """Write all of `data`. With PYTHONUNBUFFERED, one write to standard output may take only a part."""
    rest = memoryview(data)
    while rest:
        rest = rest[out.write(rest) :]


@contextmanager
def plain_warnings() -> Iterator[None]:
    """Print the library's warnings without their place in the source."""
    with warnings.catch_warnings(record=True) as caught:
        yield
    for warning in caught:
        typer.echo(f"Warning: {warning.message}", err=True)
