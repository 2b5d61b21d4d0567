"""Reads keys of all types in pages of bounded size, and turns the pages into commands that write them."""

from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final

from quorumcache.core.model import VALUE_BYTES_MAX
from quorumcache.ops.transfer.server import ASKED_BYTES_MAX, Command, Server, ServerRefusal, checked, pairs_in
from quorumcache.ops.transfer.streams import stream_pages

#: A part of a string, a list's item, a member, (score, member), (field, value, expiry in ms or 0), or a command that
#: builds a stream.
type Item = tuple[Any, ...]

#: The goal for the size of a page, and of a command. A key above it is *large*. Plain databases can write a string only
#: as a whole, and their longest one fits.
READ_BYTES: Final = VALUE_BYTES_MAX
PAGE_ITEMS: Final = 1000
#: The size that is assumed if a server refuses MEMORY USAGE.
_GUESSED_BYTES: Final = 64 << 10
_READ_ATTEMPTS: Final = 3

_LENGTH_COMMANDS: Final = {
    "string": "STRLEN",
    "list": "LLEN",
    "set": "SCARD",
    "zset": "ZCARD",
    "hash": "HLEN",
    "stream": "XLEN",
}
_SCAN_COMMANDS: Final = {"set": "SSCAN", "zset": "ZSCAN", "hash": "HSCAN"}
_WRITE_COMMANDS: Final = {"list": "RPUSH", "set": "SADD", "zset": "ZADD", "hash": "HSET"}
_COPIED_KINDS: Final = tuple(_LENGTH_COMMANDS)


@dataclass(slots=True)
class ServerValue:
    """A key at one server, with its first page."""

    server: Server
    database: int
    key: bytes
    #: The reply to TYPE: "none" if the key is missing.
    kind: str
    #: An estimate of the memory that the key takes.
    size_bytes: int = 0
    #: 0 for never.
    expires_ms: int = 0
    #: Why the key cannot be read, or "".
    problem: str = ""
    page_items: int = PAGE_ITEMS
    #: The size of a string's pages. It is chosen when the first one is read.
    page_bytes: int = 0
    first: Sequence[Item] = ()
    #: The cursor of the second page, or 0 if there is no second page.
    cursor: int = 0

    @property
    def is_large(self) -> bool:
        return bool(self.cursor) or self.size_bytes > READ_BYTES

    async def pages(self) -> AsyncIterator[Sequence[Item]]:
        """Yield all items. Each call reads the later pages again. Raises ServerRefusal."""
        if self.kind == "stream":
            async for commands in stream_pages(self.server, self.database, self.key, self.page_items):
                yield commands
            return
        yield self.first
        cursor = self.cursor
        while cursor:
            (reply,) = checked(await self.server.ask(self.database, [_read_command(self, cursor)]))
            items, cursor = _page_in(reply, self, cursor)
            if command := _expiry_command(self, items):
                items = _with_expiry(items, *await self.server.ask(self.database, [command]))
            yield items

    async def commands(self, see: Callable[[Sequence[Item]], object] = len) -> AsyncIterator[list[Command]]:
        """Yield the commands that replace the key with this value. Pass each page to `see`. Raises ServerRefusal."""
        expiry = (self.expires_ms,) if self.expires_ms else ()
        if self.kind == "string" and not self.cursor:
            see(self.first)
            yield [("SET", self.key, self.first[0][0], *(expiry and ("PXAT", *expiry)))]
            return
        yield [("DEL", self.key)]
        offset = 0
        async for page in self.pages():
            see(page)
            if self.kind == "string":
                yield [("SETRANGE", self.key, offset, page[0][0])]
                offset += len(page[0][0])
            else:
                yield list(write_commands(self.kind, self.key, page))
        if expiry:
            yield [("PEXPIREAT", self.key, *expiry)]


async def read_groups(server: Server, database: int, keys: Sequence[bytes]) -> AsyncIterator[list[ServerValue]]:
    """Yield the values of `keys` in their order, as many at a time as the server has room for."""
    group = list[ServerValue]()
    size_bytes = 0
    for value in await _describe(server, database, keys):
        if group and size_bytes + min(value.size_bytes, READ_BYTES) > server.asked_bytes:
            yield await _load(group)
            group = []
            size_bytes = 0
        group.append(value)
        size_bytes += min(value.size_bytes, READ_BYTES)
    if group:
        yield await _load(group)


async def read_values(server: Server, database: int, like: Sequence[ServerValue]) -> list[ServerValue]:
    """Return a server's values for the keys of a group from another server. Equal types save a round trip."""
    values = [
        ServerValue(server, database, each.key, each.kind, each.size_bytes, page_items=each.page_items) for each in like
    ]
    unsure = [number for number, each in enumerate(like) if each.kind not in _COPIED_KINDS or each.kind == "stream"]
    for number, value in zip(unsure, await _describe(server, database, [like[n].key for n in unsure]), strict=True):
        values[number] = value
    return await _load(values)


def bytes_in(words: Item) -> int:
    """Return the size of an item or command, without its numbers and names."""
    return sum([len(word) for word in words if type(word) is bytes])


async def _describe(server: Server, database: int, keys: Sequence[bytes]) -> list[ServerValue]:
    """Return values that lack their first page and expiry time."""
    # Redis looks at five items by default, and could miss a large one.
    samples: Command = ("SAMPLES", PAGE_ITEMS) if server.asked_bytes < ASKED_BYTES_MAX else ()
    questions: list[Command] = [each for key in keys for each in (("TYPE", key), ("MEMORY", "USAGE", key, *samples))]
    replies = await server.ask(database, questions)
    values = []
    for key, (kind, size_bytes) in zip(keys, pairs_in(replies), strict=True):
        if isinstance(kind, ServerRefusal):
            values.append(ServerValue(server, database, key, "unknown", problem=f"{server.name} answers: {kind}"))
            continue
        size_bytes = _GUESSED_BYTES if isinstance(size_bytes, ServerRefusal) else size_bytes or 0
        values.append(value := ServerValue(server, database, key, kind.decode(errors="replace"), size_bytes))
        if value.kind not in _COPIED_KINDS and value.kind != "none":
            value.problem = f"the type {value.kind} does not exist here"
    # The length of a string decides how it is read, so an estimate is not enough.
    page_bytes = min(READ_BYTES, server.asked_bytes)
    measured = [x for x in values if x.kind == "string" or (x.size_bytes > page_bytes and x.kind in _COPIED_KINDS)]
    lengths = await server.ask(database, [(_LENGTH_COMMANDS[value.kind], value.key) for value in measured])
    for value, length in zip(measured, lengths, strict=True):
        if isinstance(length, int) and value.kind == "string":
            value.size_bytes = length
        elif isinstance(length, int):
            value.page_items = max(1, min(PAGE_ITEMS, length * page_bytes // value.size_bytes))
            # A reply about a stream has its first and its last entry.
            if length and server.room_bytes is not None and 3 * value.size_bytes // length > server.room_bytes:
                value.problem = f"one of its items could make {server.name} evict keys. Raise its maxmemory"
    return values


async def _load(values: list[ServerValue], attempts: int = _READ_ATTEMPTS) -> list[ServerValue]:
    """Read the first page and the expiry time of each value. Describe a key again if it has another type."""
    if not values:
        return values
    server = values[0].server
    database = values[0].database
    wanted = [
        (number, value) for number, value in enumerate(values) if value.kind in _COPIED_KINDS and not value.problem
    ]
    for _, value in wanted:
        value.page_bytes = min(READ_BYTES, server.asked_bytes)
    reads = [each for _, value in wanted for each in (("PEXPIRETIME", value.key), _read_command(value, 0))]
    refused: dict[int, ServerRefusal] = {}
    for (number, value), (expires_ms, reply) in zip(wanted, pairs_in(await server.ask(database, reads)), strict=True):
        if isinstance(reply, ServerRefusal) or isinstance(expires_ms, ServerRefusal):
            refused[number] = reply if isinstance(reply, ServerRefusal) else expires_ms
        elif expires_ms == -2 or reply is None:
            value.kind = "none"
        else:
            value.expires_ms = max(0, expires_ms)
            value.first, value.cursor = _page_in(reply, value, 0)
    for number, value in wanted:
        if value.kind == "string" and value.cursor and value.size_bytes <= READ_BYTES:
            try:  # The source has no room for this string, but it has to be written in one piece.
                value.first, value.cursor = [(b"".join([page[0][0] async for page in value.pages()]),)], 0
            except ServerRefusal as refusal:
                refused[number] = refusal
    hashes = {n: command for n, value in wanted if (command := _expiry_command(value, value.first))}
    for number, times in zip(hashes, await server.ask(database, list(hashes.values())), strict=True):
        try:
            values[number].first = _with_expiry(values[number].first, times)
        except ServerRefusal as refusal:
            refused[number] = refusal
    if attempts > 1:
        again = await _load(await _describe(server, database, [values[n].key for n in refused]), attempts - 1)
        for number, value in zip(refused, again, strict=True):
            values[number] = value
    else:
        for number, reason in refused.items():
            values[number].problem = f"{server.name} answers: {reason}"
    return values


def _read_command(value: ServerValue, cursor: int) -> Command:
    match value.kind:
        case "string" if value.size_bytes <= value.page_bytes:
            return ("GET", value.key)  # Unlike GETRANGE, it tells an empty string from a key that has just expired.
        case "string":
            return ("GETRANGE", value.key, cursor, cursor + value.page_bytes - 1)
        case "list":
            return ("LRANGE", value.key, cursor, cursor + value.page_items - 1)
        case "stream":
            return ("XLEN", value.key)
    return (_SCAN_COMMANDS[value.kind], value.key, cursor, "COUNT", value.page_items)


def _page_in(reply: Any, value: ServerValue, cursor: int) -> tuple[Sequence[Item], int]:
    """Return the items in the reply to `_read_command`, and the next cursor."""
    match value.kind:
        case "string":
            has_more = value.size_bytes > value.page_bytes and len(reply) == value.page_bytes
            return [(reply,)], cursor + value.page_bytes if has_more else 0
        case "list":
            return [(item,) for item in reply], cursor + len(reply) if len(reply) == value.page_items else 0
        case "set":
            return [(member,) for member in reply[1]], int(reply[0])
        case "zset":  # Servers print scores in different ways. Adding 0 turns -0 into 0.
            return [(repr(float(score) + 0.0), member) for member, score in pairs_in(reply[1])], int(reply[0])
        case "hash":
            return [(name, content, 0) for name, content in pairs_in(reply[1])], int(reply[0])
    return (), int(reply >= value.page_items)


def _expiry_command(value: ServerValue, items: Sequence[Item]) -> Command:
    """Return the command that reads when the fields in `items` expire, or () if none can."""
    if value.kind != "hash" or not items or not value.server.has_field_expiry:
        return ()
    return ("HPEXPIRETIME", value.key, "FIELDS", len(items), *(item[0] for item in items))


def _with_expiry(items: Sequence[Item], times: list[int] | ServerRefusal | None) -> Sequence[Item]:
    """Return the fields with their expiry times, except those that are gone. Raises ServerRefusal."""
    if isinstance(times, ServerRefusal):
        if "needs compare-and-set" in str(times):  # Fields do not expire in a gateway's plain or mixed database.
            return items
        raise times
    return [(name, content, max(0, ms)) for (name, content, _), ms in zip(items, times or (), strict=False) if ms != -2]


def write_commands(kind: str, key: bytes, items: Sequence[Item]) -> Iterator[Command]:
    """Yield the commands that add `items` to a collection."""
    if kind == "stream":
        yield from items
        return
    for page in pages_of(items):
        yield (_WRITE_COMMANDS[kind], key, *(word for item in page for word in item[:2]))
    if kind == "hash":
        yield from (("HPEXPIREAT", key, ms, "FIELDS", 1, field) for field, _, ms in items if ms)


def pages_of(items: Iterable[Item]) -> Iterator[list[Item]]:
    """Yield `items` in pages of bounded length and size."""
    page = list[Item]()
    size_bytes = 0
    for item in items:
        if page and (size_bytes + bytes_in(item) > READ_BYTES or len(page) == PAGE_ITEMS):
            yield page
            page = []
            size_bytes = 0
        page.append(item)
        size_bytes += bytes_in(item)
    if page:
        yield page
