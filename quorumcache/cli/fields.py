"""The work of `get` and `set` on counters, sets, maps and siblings."""

from datetime import UTC, datetime

from quorumcache.cli.output import shown
from quorumcache.client.collections.any_type import AnyHandle
from quorumcache.client.collections.maps import MapHandle
from quorumcache.client.collections.siblings import SiblingsHandle, Values
from quorumcache.errors import Misuse


async def text_of(handle: AnyHandle) -> bytes | None:
    """Return the sum, or a line for each member, name or sibling. None if the key does not exist."""
    if (snapshot := await handle.snapshot()) is None:
        return None
    rows: list[tuple[str | bytes, ...]]
    if isinstance(value := snapshot.value, Values):
        rows = [
            (x.writer, f"{datetime.fromtimestamp(x.time_us / 1e6, UTC):%Y-%m-%dT%H:%M:%SZ}", x.value)
            for x in value.siblings
        ]
    elif isinstance(value, dict):
        rows = list(value.items())
    else:
        rows = [(member,) for member in sorted(value)] if isinstance(value, set) else [(str(value),)]
    return "".join("\t".join(map(shown, row)) + "\n" for row in rows).encode()


async def set_value(handle: AnyHandle, field: bytes | None, value: bytes, field_ttl: float | None = None) -> None:
    """Set a name of a map, or replace the present siblings."""
    if isinstance(handle, MapHandle) and field is not None:
        await handle.set(field, value, ttl=field_ttl)
    elif isinstance(handle, SiblingsHandle) and field is None:
        await handle.write(value, (await handle.read()).context)
    else:
        advice = {"map": "name one of its fields with --field", "siblings": "leave out --field"}
        raise Misuse(f"this key is of type {handle.type}: {advice.get(handle.type, 'use quorumcache add')}")
