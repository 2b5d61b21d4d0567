"""Prints all output of commands, and makes their consoles.

Keys, values, drafts and the answers of nodes come from other people. A terminal has to show such text as it is, and
must not obey it. So control codes become visible escapes, and nothing becomes an emoji or a style.
"""

from __future__ import annotations  # noqa: TID251

import re
import sys
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, TYPE_CHECKING, Any, Final

import typer

if TYPE_CHECKING:
    from rich.console import Console
    from rich.text import Text

# The `escape` of rich loses a backslash before "[A", and doubles one at the end. An empty pair of tags after each
# special character works in any context.
_LITERAL_MARKUP: Final = str.maketrans({"[": "[[none][/none]", "\\": "\\\\[none][/none]"})
_AMBIGUOUS_BACKSLASH: Final = re.compile(rb"\\(?=x(?:[89a-f][0-9a-f]|5c))")


def shown(foreign: str | bytes, *, keep: str = "") -> str:
    """Return text for one line. Unprintable bytes and characters are escaped as in Python, except those in `keep`."""
    text = foreign.decode("utf-8", "backslashreplace") if isinstance(foreign, bytes) else foreign
    if text.isprintable():
        return text
    return "".join(c if c.isprintable() or c in keep else c.encode("unicode_escape").decode() for c in text)


def json_text(data: bytes) -> str:
    r"""Return text that differs for all different bytes. A byte that is not UTF-8 becomes `\xff`, for example.

    A backslash becomes `\x5c` only if it would be taken for such an escape. So ordinary text stays as it is.
    """
    return _AMBIGUOUS_BACKSLASH.sub(rb"\\x5c", data).decode("utf-8", "backslashreplace")


def shown_lines(foreign: str | bytes) -> str:
    """Do the same as `shown`, but keep line breaks and tabs."""
    return shown(foreign, keep="\n\t")


def escape(foreign: str) -> str:
    """Return the markup that makes a console print `shown(foreign)`."""
    return shown(foreign).translate(_LITERAL_MARKUP)


def say(
    text: str = "",
    *,
    err: bool = False,
    nl: bool = True,
    fg: str | None = None,
    bold: bool | None = None,
    dim: bool | None = None,
) -> None:
    """Print plain text. The options are those of `typer.secho`."""
    text = shown_lines(text)
    typer.echo(typer.style(text, fg=fg, bold=bold, dim=dim) if fg or bold or dim else text, err=err, nl=nl)


def clear_line() -> None:
    """Remove the unfinished line of standard error, if that is a terminal."""
    if sys.stderr.isatty():
        print("\r\x1b[K", end="", file=sys.stderr, flush=True)


def console_of(*, wraps: bool = False) -> Console:
    """Return a console for markup, which breaks long lines only if it `wraps`. Pass foreign text through `escape`."""
    from rich.console import Console

    class LiteralConsole(Console):
        def render_str(self, text: str, **options: Any) -> Text:
            return super().render_str(shown_lines(text), **options)

        def on_broken_pipe(self) -> None:
            self.quiet = True
            raise BrokenPipeError  # Rich would exit with 1.

    return LiteralConsole(highlight=False, emoji=False, soft_wrap=not wraps)


def write_value(value: bytes) -> None:
    """Write a value to standard output: unchanged to a file or pipe, and with escapes to a terminal."""
    if sys.stdout.isatty():
        value = shown_lines(value).removesuffix("\n").encode() + b"\n"
    write_whole(sys.stdout.buffer, value)
    sys.stdout.buffer.flush()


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
        say(f"Warning: {warning.message}", err=True)
