"""The prefixes and cursors of listings.

A cursor is printable text with a listing's position, configuration, namespace and prefix. Nodes keep no state for it.
"""

import base64
import binascii
from collections.abc import Sequence
from hashlib import blake2b
from typing import Annotated, Final

import msgspec

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.model import KEY_BYTES_MAX, slot_of
from quorumcache.driver.values.arguments import Key
from quorumcache.errors import InvalidKey, Misuse

_VERSION: Final = 1
_CURSOR_CHARS_MAX: Final = 2048


class _Cursor(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    """The content of a cursor. `configuration` and `listing` are hashes that tie it to one listing."""

    version: int
    configuration: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
    listing: Annotated[bytes, msgspec.Meta(min_length=8, max_length=8)]
    position: m.Position


def prefix_bytes(prefix: Key) -> bytes:
    """Return `prefix` as bytes. Raises InvalidKey if no key can begin with it."""
    if isinstance(prefix, str):
        try:
            data = prefix.encode()
        except UnicodeEncodeError as error:
            raise InvalidKey(f"a prefix that UTF-8 cannot encode: {error}") from None
    elif isinstance(prefix, bytes):
        data = bytes(prefix)
    else:
        raise InvalidKey(f"a prefix of type {type(prefix).__name__}; it has to be str or bytes")
    if len(data) > KEY_BYTES_MAX:
        raise InvalidKey(f"a prefix of {len(data)} bytes; keys have at most {KEY_BYTES_MAX} bytes")
    return data


def as_given(key: bytes, prefix: Key) -> Key:
    """Return `key` in the type of `prefix`. A key that is not UTF-8 stays bytes."""
    if isinstance(prefix, bytes):
        return key
    try:
        return key.decode()
    except UnicodeDecodeError:
        return key


def make_cursor(configuration: Configuration, namespace: bytes, prefix: bytes, position: m.Position) -> str:
    """Return the cursor of a listing that continues at `position`."""
    cursor = _Cursor(_VERSION, configuration.digest[:8], listing_name(namespace, prefix), position)
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(cursor)).decode().rstrip("=")


def _decode(text: object) -> _Cursor:
    if not isinstance(text, str) or not 0 < len(text) <= _CURSOR_CHARS_MAX:
        raise Misuse("this is not a cursor: pass the cursor of a page unchanged, or None to begin")
    try:
        data = base64.b64decode(text + "=" * (-len(text) % 4), altchars=b"-_", validate=True)
        cursor = msgspec.msgpack.decode(data, type=_Cursor)
    except ValueError, binascii.Error, msgspec.DecodeError:
        raise Misuse(f"the cursor {text[:40]!r} cannot be read: pass the cursor of a page unchanged") from None
    if cursor.version != _VERSION:
        raise Misuse("the cursor is from another version of quorumcache: begin the listing again, without one")
    return cursor


def origin_of(text: object, earlier: Sequence[Configuration]) -> Configuration | None:
    """Return the configuration among `earlier` in which a cursor's listing began, or None. Raises Misuse."""
    digest = _decode(text).configuration
    return next((each for each in earlier if each.digest[:8] == digest), None)


def read_cursor(text: object, configuration: Configuration, namespace: bytes, prefix: bytes) -> m.Position:
    """Return the position in a cursor. Raises Misuse if it is invalid, or from another listing or configuration."""
    cursor = _decode(text)
    if cursor.configuration != configuration.digest[:8]:
        raise Misuse(
            f"the cursor is from another configuration than this client's (epoch {configuration.epoch}), so the order "
            "of keys may differ: begin the listing again, without a cursor"
        )
    if cursor.listing != listing_name(namespace, prefix):
        raise Misuse("the cursor is from another namespace or prefix: use it only with the listing that returned it")
    shard = cursor.position.shard
    after = cursor.position.after
    if shard >= configuration.shards or (
        after and (not after.startswith(prefix) or configuration.shard_of(slot_of(namespace, after)) != shard)
    ):
        raise Misuse("the cursor was altered: pass the cursor of a page unchanged")
    return cursor.position


def listing_name(namespace: bytes, prefix: bytes) -> bytes:
    """Return an 8-byte hash that identifies the listing of `prefix` in `namespace`."""
    return blake2b(bytes((len(namespace),)) + namespace + prefix, digest_size=8).digest()
