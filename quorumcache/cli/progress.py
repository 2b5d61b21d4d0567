"""Shows what a long command is doing, on standard error."""

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Final

from quorumcache.cli.output import clear_line, say, shown

#: Nothing appears before this time, because most commands are faster.
FIRST_S: Final = 1.0
#: The time between two updates. A terminal gets one line that changes, and a log gets a line for each update.
TERMINAL_S: Final = 0.2
LOG_S: Final = 5.0


@contextmanager
def progress_line() -> Iterator[Callable[[str], None]]:
    """Yield a function that takes the present state as text. It is cheap enough to be called for every key."""
    is_terminal, next_s, has_line = sys.stderr.isatty(), time.monotonic() + FIRST_S, False

    def show(text: str) -> None:
        nonlocal next_s, has_line
        if (now_s := time.monotonic()) >= next_s:
            next_s, has_line = now_s + (TERMINAL_S if is_terminal else LOG_S), is_terminal
            clear_line()
            say(shown(text), err=True, nl=not is_terminal)

    try:
        yield show
    finally:
        if has_line:
            clear_line()
