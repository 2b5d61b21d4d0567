"""Answers HTTP requests for counters, sets, maps and siblings. Names and values in JSON are percent-encoded."""

import base64
from typing import Any, Final
from urllib.parse import quote

from aiohttp import web

from quorumcache.client.collections.any_type import AnyHandle, add_to, check_field_ttl, read_field, with_names
from quorumcache.client.collections.maps import MapHandle
from quorumcache.client.collections.siblings import Context, SeenInKey, SiblingsHandle, Values
from quorumcache.core.types.siblings import decode_seen, encode_seen
from quorumcache.errors import Misuse

#: Method -> its parameters. Additions use PATCH, because a form on any web page can send a POST.
FIELD_PARAMETERS: Final = {
    "GET": frozenset(("field",)),
    "HEAD": frozenset(("field",)),
    "PUT": frozenset(("field", "context", "ttl", "field_ttl")),
    "PATCH": frozenset(("ttl", "field_ttl")),
    "DELETE": frozenset(("field",)),
}

_QUOTED_BYTES: Final = 64 << 10


async def read(handle: AnyHandle, field: bytes | None) -> web.Response | None:
    """Return the answer to a GET, or None if it finds nothing."""
    if field is None:
        return None if (whole := await _whole(handle)) is None else web.json_response(whole)
    value = await read_field(handle, field)
    return None if value is None else web.Response(body=value, content_type="application/octet-stream")


async def write(handle: AnyHandle, method: str, asked: dict[str, bytes], body: bytes, field_ttl: float | None) -> None:
    """Make the change that a request asks for."""
    field = asked.get("field")
    check_field_ttl(handle, field_ttl)
    if method == "DELETE":
        if body and field is None:
            raise Misuse(
                "nothing was deleted, because DELETE takes no body. Remove one member or name with ?field=NAME, or "
                "send no body to delete the whole key"
            )
        await (handle.delete() if field is None else with_names(handle).remove(field))
    elif method == "PATCH":
        await add_to(handle, [body], field_ttl)
    elif isinstance(handle, MapHandle) and field is not None and "context" not in asked:
        await handle.set(field, body, ttl=field_ttl)
    elif isinstance(handle, SiblingsHandle) and field is None:
        await handle.write(body, _context_in(asked.get("context", b"")))
    else:
        raise Misuse("PUT takes ?field=NAME for a map, and ?context= for siblings. PATCH adds to a counter or set")


def json_of(value: Any, context: Any) -> dict[str, Any]:
    """Return the JSON for the value of a whole key. Only siblings need the `context` of their read."""
    if isinstance(value, Values):
        seen: SeenInKey = context.seen
        text = b".".join(map(base64.urlsafe_b64encode, (encode_seen(seen), seen.key_tag))).decode()
        return {"siblings": siblings_in(value), "context": text}
    if isinstance(value, dict):
        return {"items": {quoted(name): quoted(item) for name, item in value.items()}}
    return {"members": sorted(map(quoted, value))} if isinstance(value, set) else {"value": value}


def siblings_in(values: Values) -> list[dict[str, Any]]:
    """Return the JSON for each sibling."""
    return [each._replace(value=quoted(each.value))._asdict() for each in values.siblings]


def quoted(data: str | bytes) -> str:
    """Return `data` percent-encoded. This works in parts, because `quote` needs many bytes of memory for each byte."""
    whole = data.encode("utf-8", "surrogateescape") if isinstance(data, str) else data
    return "".join(quote(whole[at : at + _QUOTED_BYTES], safe="") for at in range(0, len(whole), _QUOTED_BYTES))


async def _whole(handle: AnyHandle) -> dict[str, Any] | None:
    if isinstance(handle, SiblingsHandle):
        values, context = await handle.read()
        return json_of(values, context) if isinstance(context.seen, SeenInKey) else None
    snapshot = await handle.snapshot()
    return None if snapshot is None else json_of(snapshot.value, None)


def _context_in(text: bytes) -> Context:
    try:
        seen, key_tag = (base64.b64decode(part, b"-_", validate=True) for part in text.partition(b".")[::2])
        return Context(SeenInKey(decode_seen(seen), key_tag), "")
    except ValueError:
        raise Misuse("this is not a context: pass the context of a GET unchanged") from None
