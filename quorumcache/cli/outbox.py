"""`quorumcache outbox`: shows an outbox, and repeats or drops its dead letters."""

from __future__ import annotations  # noqa: TID251

import base64
import json
import os
import re
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorumcache.cli.output import say, shown
from quorumcache.errors import Misuse

if TYPE_CHECKING:
    from quorumcache.client.outbox.changes import OutboxLetter, OutboxStatus


def outbox(
    directory: Annotated[Path, typer.Argument(metavar="DIRECTORY", help="The outbox's directory.", show_default=False)],
    retry: Annotated[
        str | None,
        typer.Option(
            metavar="NUMBERS", help="Retry these dead letters, such as 3,4. 'all' leaves out the undecided ones."
        ),
    ] = None,
    drop: Annotated[str | None, typer.Option(metavar="NUMBERS", help="Delete these dead letters, or 'all'.")] = None,
    limit: Annotated[int, typer.Option(min=0, max=1 << 31, help="List at most this many dead letters.")] = 100,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, with the values in base64.")] = False,
) -> None:
    """Show the state and the dead letters of an outbox. Its programs may be running.

    This needs no cluster. A program that has the outbox open delivers the repeated changes.

    Example: [bold]quorumcache outbox /var/lib/shop/outbox --retry 3,4[/bold]
    """
    from quorumcache.client.outbox.attendance import backlog_warning
    from quorumcache.client.outbox.file import OUTBOX_FILE, OutboxFile

    retried = _numbers_in(retry)
    dropped = _numbers_in(drop)
    if not os.path.isfile(directory / OUTBOX_FILE):
        raise Misuse(f"{directory} has no {OUTBOX_FILE} that you may read: name the directory of an outbox")
    file = OutboxFile(str(directory))
    try:
        file.check(None)
        if retry is not None:
            say(f"Repeated: {file.run(lambda tables: tables.retry(retried), syncs=True)}", err=as_json)
        if drop is not None:
            say(f"Dropped: {file.run(lambda tables: tables.drop(dropped), syncs=True)}", err=as_json)
        status, letters = file.run(lambda tables: (tables.status(), tables.letters(limit)))
    finally:
        file.close()
    (_print_json if as_json else _print_text)(status, letters)
    if warning := backlog_warning(str(directory), status):
        say(warning, fg="yellow", err=True)


def _numbers_in(text: str | None) -> list[int] | None:
    if text is None or text == "all":
        return None
    if not re.fullmatch(r"[0-9]{1,18}(,[0-9]{1,18})*", text):
        raise Misuse(f"{text!r} names no dead letters: give their numbers, such as 3,4, or 'all'")
    return [int(number) for number in text.split(",")]


def _print_json(status: OutboxStatus, letters: list[OutboxLetter]) -> None:
    facts = status._asdict() | {"letters": [letter._asdict() for letter in letters]}
    del facts["problem"]  # Only a process that delivers knows it.
    say(json.dumps(facts, default=lambda data: base64.b64encode(data).decode()))


def _print_text(status: OutboxStatus, letters: list[OutboxLetter]) -> None:
    age = f", the oldest for {status.oldest_s:.0f} s" if status.waiting else ""
    say(f"Waiting: {status.waiting}{age}. Delivered: {status.delivered}. Dead letters: {status.dead_letters}.")
    for letter in letters:
        say(shown(f"{letter.number}  {letter.cause}  {_change_of(letter)}: {letter.message}"))


def _change_of(letter: OutboxLetter) -> str:
    if not letter.type:
        return "unknown changes"
    name = repr(letter.name)
    size = f"{len(letter.data or b'')} bytes"
    calls = {"set": f"add {name}", "map": f"set {name} to {size}", "siblings": f"write {size}"}
    if letter.type == "counter":
        return f"counter {letter.key!r}, add {letter.amount}"
    return f"{letter.type} {letter.key!r}, {f'remove {name}' if letter.data is None else calls[letter.type]}"
