"""Stores function libraries in the cluster, under hidden keys of an exact namespace (docs/reference/redis-gateway.md).

Each library has a record, and one *index* names all libraries and their functions. A change commits both together.
A call only looks at these records, without making them part of its commit. Otherwise each FCALL would be a transaction.
"""

from collections import OrderedDict
from collections.abc import Iterable
from functools import lru_cache
from hashlib import sha256
from typing import Final

import msgspec

from quorumcache.driver.namespace.operations import Operations
from quorumcache.redis_store.database import Database
from quorumcache.redis_store.errors import ErrorReply, shown
from quorumcache.redis_store.keyspace.view import Name, NotLoaded, View
from quorumcache.redis_store.records import FUNCTIONS_PREFIX, NO_RECORD, Record

LIBRARIES_MAX: Final = 256
LIBRARY_NAME_BYTES_MAX: Final = 256
#: The limit of a library's record. Its old and its new record have to fit into one transaction.
LIBRARY_BYTES_MAX: Final = 384 << 10
LIBRARIES_BYTES_MAX: Final = 8 << 20
#: Each FCALL reads the index.
_INDEX_BYTES_MAX: Final = 64 << 10
#: How many libraries a gateway keeps in memory.
_KNOWN_MAX: Final = 64
_UNREADABLE: Final = (
    "ERR a stored function library is damaged, or a later version has written it: upgrade the gateway, or run "
    "FUNCTION FLUSH and load the libraries again"
)


class Function(msgspec.Struct, array_like=True, frozen=True):
    """The arguments of `redis.register_function`, without the callback."""

    name: bytes
    description: bytes | None
    flags: list[bytes]


class Library(msgspec.Struct, array_like=True, frozen=True, tag=1):
    """The record of a library. The tag is the version of the format."""

    name: bytes
    source: bytes
    functions: list[Function]


class LibraryEntry(msgspec.Struct, array_like=True, frozen=True):
    """A library in the index: the SHA-256 and the size of its record, and the names of its functions."""

    digest: bytes
    size_bytes: int
    functions: frozenset[bytes]


class _Index(msgspec.Struct, array_like=True, frozen=True, tag=1):
    libraries: dict[bytes, LibraryEntry]


class Libraries:
    """The libraries of a cluster, for atomic commands. All methods may raise ErrorReply and NotLoaded.

    They are in the namespace `space` if that is exact, or else in the cluster's first exact namespace.
    """

    def __init__(self, space: Operations) -> None:
        exact = [info.name for info in space.configuration.namespaces if info.type == "exact"]
        if exact and not space.is_exact:
            space = space.with_settings(name=exact[0])
        self._database = Database(0, space, None, None, shared=False)
        #: The digest of a record -> its library, the least recently used first.
        self._known: OrderedDict[bytes, Library] = OrderedDict()

    def index(self, view: View) -> dict[bytes, LibraryEntry]:
        """Return the entries of all libraries by name."""
        if not self._database.is_exact:
            return {}
        (data,) = self._peek(view, [None])
        return {} if data is None else _index_in(data)

    def read(self, view: View, names: Iterable[bytes]) -> list[Library]:
        """Return the libraries with these names from the index. One that was deleted meanwhile is left out."""
        return [_decoded(Library, data) for data in self._peek(view, names) if data is not None]

    def find(self, view: View, name: bytes) -> tuple[Library, Function]:
        """Return a function with its library."""
        for owner, entry in self.index(view).items():
            if name in entry.functions and (library := self._library(view, owner, entry.digest)) is not None:
                for function in library.functions:
                    if function.name == name:
                        return library, function
        raise ErrorReply("ERR Function not found")

    def begin_change(self, view: View, name: bytes) -> dict[bytes, LibraryEntry]:
        """Load all that a change of the library `name` needs. Return the index."""
        if not self._database.is_exact:
            raise ErrorReply("ERR function libraries are stored in a namespace of type exact, but the cluster has none")
        self._peek(view, [None, name[:LIBRARY_NAME_BYTES_MAX]])
        return self.index(view)

    def put(self, view: View, library: Library) -> None:
        """Add or replace a library."""
        others = {name: entry for name, entry in self.begin_change(view, library.name).items() if name != library.name}
        names = frozenset(function.name for function in library.functions)
        data = msgspec.msgpack.encode(library)
        if taken := [name for entry in others.values() for name in entry.functions & names]:
            raise ErrorReply(f"ERR Function {shown(min(taken))} already exists")
        index = others | {library.name: LibraryEntry(sha256(data).digest(), len(data), names)}
        for what, count, most in (
            ("bytes of a library's name", len(library.name), LIBRARY_NAME_BYTES_MAX),
            ("bytes of a library, with its descriptions", len(data), LIBRARY_BYTES_MAX),
            ("libraries", len(index), LIBRARIES_MAX),
            ("bytes of all libraries", sum(entry.size_bytes for entry in index.values()), LIBRARIES_BYTES_MAX),
            ("bytes for the names of all libraries and functions", len(_encoded(index)), _INDEX_BYTES_MAX),
        ):
            if count > most:
                raise ErrorReply(f"ERR {count} {what}: the limit is {most} here")
        self._database.check_size(max(len(data), len(_encoded(index))))
        self._write(view, {library.name: data, None: _encoded(index)})

    def delete(self, view: View, name: bytes) -> None:
        """Delete a library."""
        index = dict(self.index(view))
        if index.pop(name, None) is None:
            raise ErrorReply("ERR Library not found")
        self._write(view, {name: None, None: _encoded(index) if index else None})

    def clear(self, view: View) -> None:
        """Delete all libraries, and an index that cannot be read."""
        if self._database.is_exact and self._peek(view, [None]) != [None]:
            try:
                names = list(self.index(view))
            except ErrorReply:
                names = []
            self._write(view, dict.fromkeys([*names, None]))

    def _library(self, view: View, name: bytes, digest: bytes) -> Library | None:
        """Return a library from memory, or from its record. That may be newer than the index that had `digest`."""
        if digest not in self._known:
            (data,) = self._peek(view, [name])
            if data is None:
                return None
            digest = sha256(data).digest()
            self._known[digest] = _decoded(Library, data)
            self._known.move_to_end(digest)
            while len(self._known) > _KNOWN_MAX:
                self._known.popitem(last=False)
        self._known.move_to_end(digest)
        return self._known[digest]

    def _name_of(self, library: bytes | None) -> tuple[bytes, Name]:
        """Return the slot and the key of a library's record. None stands for the index."""
        key = FUNCTIONS_PREFIX if library is None else b"%b:%b" % (FUNCTIONS_PREFIX, library)
        return self._database.hidden_slot(key), Name(self._database, key)

    def _peek(self, view: View, libraries: Iterable[bytes | None]) -> list[bytes | None]:
        """Return the contents of records. Their changes cause no conflict."""
        names = dict(map(self._name_of, libraries))
        if missing := {slot: name for slot, name in names.items() if slot not in view.snapshot.roots}:
            view.names |= missing
            raise NotLoaded
        return [view.roots.get(slot, view.snapshot.roots[slot]).data for slot in names]

    def _write(self, view: View, contents: dict[bytes | None, bytes | None]) -> None:
        """Change records, on condition that nobody else changes them first."""
        self._peek(view, contents)
        for library, data in contents.items():
            slot, name = self._name_of(library)
            view.names[slot] = name
            view.read.add(slot)
            view.put_root(slot, NO_RECORD if data is None else Record(data))


def _encoded(libraries: dict[bytes, LibraryEntry]) -> bytes:
    return msgspec.msgpack.encode(_Index(libraries))


@lru_cache(maxsize=4)
def _index_in(data: bytes) -> dict[bytes, LibraryEntry]:
    libraries = _decoded(_Index, data).libraries
    if max(map(len, libraries), default=0) > LIBRARY_NAME_BYTES_MAX:
        raise ErrorReply(_UNREADABLE)
    return libraries


def _decoded[Stored: (Library, _Index)](kind: type[Stored], data: bytes) -> Stored:
    try:
        return msgspec.msgpack.decode(data, type=kind)
    except msgspec.DecodeError, RecursionError:
        raise ErrorReply(_UNREADABLE) from None
