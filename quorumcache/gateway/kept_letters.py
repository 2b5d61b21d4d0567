"""Serves `/v1/outbox`: the status and the dead letters of the gateway's outbox."""

import math
from typing import Any, Final

from aiohttp import web

from quorumcache.client.outbox.changes import OutboxLetter
from quorumcache.client.outbox.kept_namespace import drop_letter
from quorumcache.client.outbox.outbox import Outbox
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.errors import Misuse, PermissionDenied
from quorumcache.gateway import http_fields
from quorumcache.gateway.http_entries import PAGE_BYTES_MAX

LETTERS_MAX: Final = 100
_VALUES: Final = "base", "data", "theirs"
_NUMBER_DIGITS_MAX: Final = 18


async def show(outbox: Outbox) -> web.Response:
    """Answer with the status and the oldest letters. Only a single letter may exceed the bytes of a page."""
    letters: list[dict[str, Any]] = []
    size = 0
    for letter in await outbox.dead_letters(LETTERS_MAX):
        size += sum(len(getattr(letter, name) or b"") for name in _VALUES)
        if letters and size > PAGE_BYTES_MAX:
            break
        letters.append(_json_of(letter))
    status = await outbox.status()
    age_s = None if status.copy_age_s == math.inf else status.copy_age_s
    return web.json_response(status._asdict() | {"copy_age_s": age_s, "letters": letters})


async def drop(outbox: Outbox, number: bytes) -> web.Response:
    """Delete one letter, if it still exists."""
    if not number.isdigit() or len(number) > _NUMBER_DIGITS_MAX:
        raise Misuse("name the dead letter by its number, as in DELETE /v1/outbox?letter=3")
    if operations_of(outbox).writer is None:
        raise PermissionDenied("this gateway only reads: start it with a writer's key")
    await drop_letter(outbox, int(number))
    return web.Response(status=204)


def _json_of(letter: OutboxLetter) -> dict[str, Any]:
    json = letter._asdict()
    for name in ("key", "name", *_VALUES):
        json[name] = None if json[name] is None else http_fields.quoted(json[name])
    return json
