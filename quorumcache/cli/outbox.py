"""`quorumcache outbox`: shows an outbox, and repeats or drops its dead letters."""

from __future__ import annotations  # noqa: TID251

import base64
import json
import math
import os
import re
import time
from pathlib import Path
from typing import TYPE_CHECKING, Annotated

import typer

from quorumcache.cli.output import say, shown
from quorumcache.errors import Misuse

if TYPE_CHECKING:
    from quorumcache.client.outbox.changes import OutboxLetter, OutboxStatus
    from quorumcache.client.outbox.prefixes import Kept, Prefix


def outbox(
    directory: Annotated[Path, typer.Argument(metavar="DIRECTORY", help="The outbox's directory.", show_default=False)],
    retry: Annotated[
        str | None,
        typer.Option(
            metavar="NUMBERS",
            help="Retry these dead letters, such as 3,4. 'all' leaves out undecided and outdated ones, and conflicts.",
        ),
    ] = None,
    drop: Annotated[str | None, typer.Option(metavar="NUMBERS", help="Delete these dead letters, or 'all'.")] = None,
    forget: Annotated[
        str | None,
        typer.Option(metavar="NAMESPACE/PREFIX", help="Erase the copy of a kept prefix. Its waiting changes stay."),
    ] = None,
    limit: Annotated[int, typer.Option(min=0, max=1 << 31, help="List at most this many dead letters.")] = 100,
    as_json: Annotated[bool, typer.Option("--json", help="Print JSON, with the values in base64.")] = False,
) -> None:
    """Show the state and the dead letters of an outbox. Its programs may be running.

    This needs no cluster. A program that has the outbox open delivers the repeated changes.

    Example: [bold]quorumcache outbox /var/lib/shop/outbox --retry 3,4[/bold]
    """
    from quorumcache.client.outbox.attendance import backlog_warning
    from quorumcache.client.outbox.changes import OUTBOX_FILE
    from quorumcache.client.outbox.file import OutboxFile
    from quorumcache.client.outbox.prefixes import Prefixes

    retried = _numbers_in(retry)
    dropped = _numbers_in(drop)
    if not os.path.isfile(directory / OUTBOX_FILE):
        raise Misuse(f"{directory} has no {OUTBOX_FILE} that you may read: name the directory of an outbox")
    file = OutboxFile(str(directory))
    try:
        file.check(None)
        if retry is not None:
            count = file.run(lambda tables: tables.retry(retried), syncs=True)
            say(f"Repeated: {count}", err=as_json)
            if retried is not None and count < len(set(retried)):
                raise Misuse(
                    "the other letters do not exist, have no change, or would undo a later change of their key: "
                    "change such a key yourself, and drop its letter"
                )
        if drop is not None:
            say(f"Dropped: {file.run(lambda tables: tables.drop(dropped), syncs=True)}", err=as_json)
        if forget is not None:
            if not file.run(lambda tables: Prefixes(tables).forget(kept_prefix(forget)), syncs=True):
                raise Misuse(f"the outbox does not keep {forget!r}: run this without --forget to see its prefixes")
            say(f"Forgotten: {forget}", err=as_json)
        status, letters, kept = file.run(
            lambda tables: (tables.status(), tables.letters(limit), Prefixes(tables).all())
        )
    finally:
        file.close()
    (_print_json if as_json else _print_text)(
        status, letters, {_name_of(each): each.age_s(time.time_ns() // 1000) for each in kept}
    )
    if warning := backlog_warning(str(directory), status):
        say(warning, fg="yellow", err=True)


def kept_prefix(text: str) -> Prefix:
    """Return the namespace and the prefix in NAMESPACE/PREFIX. Raises Misuse."""
    namespace, slash, prefix = text.partition("/")
    if not (namespace and slash):
        raise Misuse(f"{text!r} is not NAMESPACE/PREFIX, such as default/cat:")
    return namespace, os.fsencode(prefix)


def _name_of(kept: Kept) -> str:
    return f"{kept.namespace}/{os.fsdecode(kept.prefix)}"


def _numbers_in(text: str | None) -> list[int] | None:
    if text is None or text == "all":
        return None
    if not re.fullmatch(r"[0-9]{1,18}(,[0-9]{1,18})*", text):
        raise Misuse(f"{text!r} names no dead letters: give their numbers, such as 3,4, or 'all'")
    return [int(number) for number in text.split(",")]


def _print_json(status: OutboxStatus, letters: list[OutboxLetter], ages_s: dict[str, float]) -> None:
    facts = status._asdict() | {"letters": [letter._asdict() for letter in letters]}
    del facts["problem"]  # Only a process that delivers knows it.
    facts["copy_age_s"] = {name: None if age_s == math.inf else age_s for name, age_s in ages_s.items()}
    say(json.dumps(facts, default=lambda data: base64.b64encode(data).decode()))


def _print_text(status: OutboxStatus, letters: list[OutboxLetter], ages_s: dict[str, float]) -> None:
    age = f", the oldest for {status.oldest_s:.0f} s" if status.waiting else ""
    say(f"Waiting: {status.waiting}{age}. Delivered: {status.delivered}. Dead letters: {status.dead_letters}.")
    for name, age_s in ages_s.items():
        say(
            shown(
                f"Keeps {name}  {'no copy of a known age' if age_s == math.inf else f'a copy from {age_s:.0f} s ago'}"
            )
        )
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
    if letter.type not in calls:
        return f"key {letter.key!r}, {'delete' if letter.data is None else f'set to {size}'}"
    return f"{letter.type} {letter.key!r}, {f'remove {name}' if letter.data is None else calls[letter.type]}"
