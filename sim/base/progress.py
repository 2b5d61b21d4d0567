"""Shows the progress of a command: a bar on a terminal, or else a line on stderr every few seconds.

A command that ends before the first line is due prints nothing. In a notebook, each line replaces the previous one.
"""

import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import Final

#: Reports how many items are done, with a remark.
Tell = Callable[[int, str], None]
EVERY_S: Final = 5.0


@contextmanager
def shown(what: str, total: int | None, *, every_s: float = EVERY_S) -> Iterator[Tell]:
    """Show progress until the block ends. Yields the function that reports it. `total` is None if it is unknown."""
    with _bar(what, total) if sys.stderr.isatty() else _lines(what, total, every_s) as tell:
        yield tell


def counted[T](items: Iterable[T], total: int, what: str) -> Iterator[T]:
    """Yield the items, and show how many there have been."""
    with shown(what, total) as tell:
        for number, item in enumerate(items, 1):
            tell(number, "")
            yield item


def counted_seeds[T](results: Iterable[T], seeds: range) -> Iterator[T]:
    """Do `counted` for the results of `seeds`, and name the options that run the rest after an interruption."""
    rest = seeds
    try:
        with shown("seeds", len(seeds)) as tell:
            for result in results:
                yield result
                rest = rest[1:]
                tell(len(seeds) - len(rest), f"left: {_options_for(rest)}" if rest else "")
    finally:
        if rest:
            print(f"To go on, give {_options_for(rest)}", file=sys.stderr, flush=True)


def _options_for(seeds: range) -> str:
    return f"--start {seeds.start} --count {len(seeds)}"


@contextmanager
def _lines(what: str, total: int | None, every_s: float) -> Iterator[Tell]:
    began = time.monotonic()
    state = (0, "")
    over = threading.Event()

    def tell(done: int, remark: str) -> None:
        nonlocal state
        state = done, remark

    def line() -> str:
        done, remark = state
        of = f" of {total:,} ({100 * done // max(total, 1)} %)" if total is not None else ""
        extra = f", {remark}" if remark else ""
        return f"{what}: {done:,}{of}{extra}, {time.monotonic() - began:.0f} s"

    def speak() -> None:
        is_notebook = type(sys.stderr).__module__.startswith("ipykernel.")
        has_spoken = False
        with suppress(OSError):  # The reader has closed stderr. The work goes on.
            while not over.wait(every_s):
                print(f"\r{line()}" if is_notebook else f"{line()}\n", end="", file=sys.stderr, flush=True)
                has_spoken = True
            if is_notebook and has_spoken:
                print(f"\r{line()}", file=sys.stderr, flush=True)

    # Use a thread, because one item may take minutes.
    thread = threading.Thread(target=speak, name="progress", daemon=True)
    thread.start()
    try:
        yield tell
    finally:
        over.set()
        thread.join()


@contextmanager
def _bar(what: str, total: int | None) -> Iterator[Tell]:
    from rich.console import Console
    from rich.progress import BarColumn, Progress, TextColumn, TimeElapsedColumn

    of = f" of {total:,}" if total is not None else ""
    columns = (
        TextColumn("{task.description}"),
        BarColumn(),
        TextColumn("{task.completed:,.0f}{task.fields[of]} {task.fields[remark]}"),
        TimeElapsedColumn(),
    )
    with Progress(*columns, console=Console(stderr=True), transient=True) as bar:
        task = bar.add_task(what, total=total, of=of, remark="")
        yield lambda done, remark: bar.update(task, completed=done, remark=remark)
