"""The kinds of keys in the lab: how a writer changes each one, how the reader reads it, and which results are right."""

from abc import ABC, abstractmethod
from collections.abc import Collection, Iterable
from typing import ClassVar, Final, NamedTuple

from quorumcache.client import ABSENT, Client
from quorumcache.client.collections.siblings import Context
from quorumcache.core.model import SALT_BYTES, slot_of
from quorumcache.core.types import FIELD_TYPES
from quorumcache.core.types.digests import unpack
from quorumcache.core.types.siblings import visible

NOTHING: Final = "nothing"
_NAME: Final = "note"


class Basis(NamedTuple):
    """The values that a writer has read before its write, and their context if they are siblings."""

    values: tuple[str, ...] = ()
    context: Context | None = None


class Key(ABC):
    """One key. It judges reads only by the outcomes that the writers were told."""

    #: The kind's name in the controls, with the way in which it settles a collision.
    title: ClassVar[str]

    def __init__(self) -> None:
        #: The values of acknowledged writes that still count, and of writes that may count.
        self._sure: set[str] = set()
        self._possible: set[str] = set()

    @abstractmethod
    def slot(self, client: Client) -> bytes:
        """Return the slot that a read of the key asks for."""

    @abstractmethod
    async def read(self, client: Client) -> str:
        """Return the key's value in words."""

    async def look(self, client: Client) -> Basis:
        """Read all that the next write builds on."""
        return Basis()

    @abstractmethod
    async def write(self, client: Client, value: str, basis: Basis) -> bool:
        """Change the key. Return False if the write has lost against another one."""

    def words_of(self, salted: bytes) -> str:
        """Return the value in a node's answer, as `read` would."""
        return _joined([_text_of(salted)])

    def label_of(self, value: str) -> str:
        """Return the words for a write of `value`."""
        return value

    def note(self, acknowledged: dict[str, Basis], unknown: dict[str, Basis]) -> None:
        """Note the outcomes of writes that began together, by their values."""
        if acknowledged:
            self._sure, self._possible = set(acknowledged), set()
        self._possible.update(unknown)

    def allows(self, result: str) -> bool:
        """Return whether a read may end with `result`."""
        return result in (self._sure or {NOTHING}) | self._possible

    @property
    def right(self) -> str:
        """The result that the acknowledged writes call for."""
        return " or ".join(sorted(self._sure)) or NOTHING


class _Plain(Key):
    title = "plain: the later value wins"

    def slot(self, client: Client) -> bytes:
        return slot_of(b"default", _NAME.encode())

    async def read(self, client: Client) -> str:
        return str(await client.get(_NAME, NOTHING))

    async def write(self, client: Client, value: str, basis: Basis) -> bool:
        await client.set(_NAME, value)
        return True


class _Exact(Key):
    title = "compare-and-set: one writer wins"

    def slot(self, client: Client) -> bytes:
        return slot_of(b"exact", _NAME.encode())

    async def read(self, client: Client) -> str:
        return str(await client.namespace("exact").get(_NAME, NOTHING))

    async def look(self, client: Client) -> Basis:
        return Basis((await self.read(client),))

    async def write(self, client: Client, value: str, basis: Basis) -> bool:
        expected = ABSENT if basis.values == (NOTHING,) else basis.values[0]
        return await client.namespace("exact").cas(_NAME, expected, value) is not None


class _Siblings(Key):
    title = "siblings: both values stay"
    _is_new = True

    def slot(self, client: Client) -> bytes:
        return client.siblings(_NAME)._base

    async def read(self, client: Client) -> str:
        return _joined(await client.siblings(_NAME).values())

    async def look(self, client: Client) -> Basis:
        found = await client.siblings(_NAME).read()
        return Basis(tuple(found.values), found.context)

    async def write(self, client: Client, value: str, basis: Basis) -> bool:
        await client.siblings(_NAME).write(value, basis.context)
        return True

    def words_of(self, salted: bytes) -> str:
        by_header = dict(unpack(salted))
        return _joined([_text_of(by_header[header]) for header in visible(by_header)])

    def note(self, acknowledged: dict[str, Basis], unknown: dict[str, Basis]) -> None:
        self._is_new &= not acknowledged
        replaced = _seen_in(acknowledged.values())
        perhaps_replaced = _seen_in(unknown.values())
        self._possible = {*self._possible, *unknown, *(self._sure & perhaps_replaced)} - replaced
        self._sure = {*self._sure, *acknowledged} - replaced - perhaps_replaced

    def allows(self, result: str) -> bool:
        if result == NOTHING:
            return self._is_new
        return self._sure <= set(result.split(" + ")) <= self._sure | self._possible

    @property
    def right(self) -> str:
        return _joined(self._sure or self._possible)


class _Counter(Key):
    title = "counter: both additions count"

    def slot(self, client: Client) -> bytes:
        return client.counter(_NAME)._base

    async def read(self, client: Client) -> str:
        found = await client.counter(_NAME).snapshot()
        return NOTHING if found is None else str(found.value)

    async def write(self, client: Client, value: str, basis: Basis) -> bool:
        await client.counter(_NAME).add()
        return True

    def words_of(self, salted: bytes) -> str:
        return str(FIELD_TYPES["counter"].value_of(unpack(salted)))

    def label_of(self, value: str) -> str:
        return "+1"

    def note(self, acknowledged: dict[str, Basis], unknown: dict[str, Basis]) -> None:
        self._sure.update(acknowledged)
        self._possible.update(unknown)

    def allows(self, result: str) -> bool:
        return result in {str(len(self._sure) + more or NOTHING) for more in range(len(self._possible) + 1)}

    @property
    def right(self) -> str:
        return str(len(self._sure) or NOTHING)


KEY_KINDS: Final[dict[str, type[Key]]] = {
    "plain": _Plain,
    "siblings": _Siblings,
    "counter": _Counter,
    "exact": _Exact,
}


def _seen_in(bases: Iterable[Basis]) -> set[str]:
    return {value for basis in bases for value in basis.values}


def _text_of(salted: bytes) -> str:
    return salted[SALT_BYTES:].decode(errors="replace")


def _joined(values: Collection[str]) -> str:
    return " + ".join(sorted(values)) or NOTHING
