"""Sums up a value in a few numbers that are the same at any server, and checks it against the cluster's limits."""

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final, NamedTuple

from quorumcache.core.model import KEY_BYTES_MAX
from quorumcache.ops.transfer.server import ServerRefusal, packed
from quorumcache.ops.transfer.streams import timeless
from quorumcache.ops.transfer.values import Item, ServerValue, bytes_in
from quorumcache.redis_store.structures.long_string import STRING_BYTES_MAX
from quorumcache.redis_store.structures.node import ITEMS_MAX
from quorumcache.redis_store.structures.tree import ITEM_BYTES_MAX, ITEM_KEY_BYTES_MAX

#: The cluster stores a few bytes with each item. docs/reference/limits.md states the limits with this margin.
_ITEM_MARGIN_BYTES: Final = 1024
#: The gateway shortens expiry times that are more than 100,000 years away.
_FAR_MS: Final = 3 * 10**15


class Fingerprint(NamedTuple):
    """Two values are the same if their fingerprints are equal."""

    kind: str = "none"
    expires_ms: int = 0
    #: The hash of all items that have no expiry time of their own.
    lasting: int = 0
    #: The hash of the fields that have one.
    expiring: int = 0

    def at(self, now_ms: int) -> Fingerprint:
        """Return the fingerprint that the key has at a later time, if no field expires."""
        return MISSING if 0 < self.expires_ms <= now_ms else self

    def without_expiring_fields(self) -> Fingerprint:
        return self._replace(expiring=0) if self.lasting else MISSING


MISSING: Final = Fingerprint()


class Summary(NamedTuple):
    """The result of reading a whole value."""

    fingerprint: Fingerprint
    size_bytes: int = 0
    #: Why the value cannot be read, or "".
    problem: str = ""
    #: The limit of the cluster that the value exceeds, or "".
    excess: str = ""


class Digest:
    """Computes the fingerprint of a value from its pages. Fields that expire until `horizon_ms` are left out."""

    def __init__(self, value: ServerValue, horizon_ms: int) -> None:
        self._value = value
        self._horizon_ms = horizon_ms
        self._text = blake2b(digest_size=16)
        # The hashes of items are added up, because servers list members in different orders.
        self._lasting = self._expiring = 0
        self.count = 0

    def add(self, page: Sequence[Item]) -> None:
        kind = self._value.kind
        for item in page:
            if kind == "string":
                self._text.update(item[0])
                self._lasting = int.from_bytes(self._text.digest())
            elif kind == "hash" and item[2]:
                self._expiring += _number_of(item) if item[2] > self._horizon_ms else 0
            elif kind == "stream":
                self._lasting += _number_of(timeless(item))
            else:
                self._lasting += _number_of((self.count, *item) if kind == "list" else item)
            self.count += 1

    def fingerprint(self) -> Fingerprint:
        if not self._lasting and not self._expiring:
            return MISSING
        return Fingerprint(self._value.kind, min(self._value.expires_ms, _FAR_MS), self._lasting, self._expiring)


async def summarize(value: ServerValue, horizon_ms: int = 0) -> Summary:
    """Read all pages of a value. Leave out the fields that expire until `horizon_ms`."""
    if value.problem or value.kind == "none":
        return Summary(Fingerprint(value.kind), problem=value.problem)
    digest = Digest(value, horizon_ms)
    size_bytes = 0
    excess = ""
    try:
        async for page in value.pages():
            digest.add(page)
            size_bytes += sum(map(bytes_in, page))
            excess = excess or _excess_in(value.kind, page)
    except ServerRefusal as refusal:
        return Summary(Fingerprint(value.kind), problem=f"{value.server.name} answers: {refusal}")
    if value.kind == "string" and size_bytes > STRING_BYTES_MAX:
        excess = f"a string of {size_bytes:,} bytes is above the limit of {STRING_BYTES_MAX >> 20} MiB"
    elif digest.count > ITEMS_MAX:
        excess = f"{digest.count:,} items are above the limit of {ITEMS_MAX:,}"
    return Summary(digest.fingerprint(), size_bytes, "", excess)


def excess_of_name(key: bytes, database: int) -> str:
    """Return why the cluster's `database` cannot have this key, or ""."""
    bytes_max = KEY_BYTES_MAX - 2 if database or key[:1] == b"\0" else KEY_BYTES_MAX
    return "" if 0 < len(key) <= bytes_max else f"the key has {len(key):,} bytes, and not 1 to {bytes_max:,}"


def _excess_in(kind: str, page: Sequence[Item]) -> str:
    item_max = ITEM_BYTES_MAX - _ITEM_MARGIN_BYTES
    name_max = ITEM_KEY_BYTES_MAX - _ITEM_MARGIN_BYTES
    for item in page if kind != "string" else ():
        # A stream's item is a command. Its entry begins after the key and the id.
        if (size_bytes := bytes_in(item[3:] if kind == "stream" else item)) > item_max:
            return f"an item of {size_bytes:,} bytes is above the limit of {item_max >> 10:,} KiB"
        if kind in ("hash", "set", "zset") and (size_bytes := len(item[kind == "zset"])) > name_max:
            return f"a field's name or a member of {size_bytes:,} bytes is above the limit of {name_max >> 10} KiB"
    return ""


def hash_of(item: Item) -> bytes:
    return blake2b(packed(item), digest_size=16).digest()


def _number_of(item: Item) -> int:
    return int.from_bytes(hash_of(item))
