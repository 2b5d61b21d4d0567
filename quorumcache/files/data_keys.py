"""Data keys: clients encrypt values with them, so that nodes cannot read the values that they store.

The cipher is XChaCha20-Poly1305 (libsodium through PyNaCl). An encrypted value is bound to its cluster, slot and stamp,
so it cannot be passed off as the value of another key or another write. No secret ever appears in a text or an error.

In this module's names, "seal" means encrypt and "open" means decrypt. They have nothing to do with an epoch's seal.
"""

import os
from collections.abc import Sequence
from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import Final

from nacl.bindings import (
    crypto_aead_xchacha20poly1305_ietf_decrypt,
    crypto_aead_xchacha20poly1305_ietf_encrypt,
)
from nacl.exceptions import CryptoError

from quorumcache.errors import CannotOpen, KeyFileError
from quorumcache.files.paths import expanded_path
from quorumcache.files.secret_file import create_secret_file, lines_of, read_secret, remedy_for
from quorumcache.files.text_file import NotText

KEY_BYTES: Final = 32
ID_BYTES: Final = 8
HIDDEN_NAME_BYTES: Final = 32
NONCE_BYTES: Final = 24
TAG_BYTES: Final = 16
#: How many bytes encryption adds. The result is: u8 form, id of the data key, nonce, ciphertext with its tag.
SEALED_BYTES_MORE: Final = 1 + ID_BYTES + NONCE_BYTES + TAG_BYTES
#: A client may have this many data keys. It needs the older ones to decrypt values that were encrypted with them.
DATA_KEYS_MAX: Final = 16

_FORM: Final = b"\x01"
_SEALED_TAG: Final = b"quorumcache sealed 1\0"
_DATA_KEYS_FORMAT: Final = "quorumcache data keys 1"
# Each use derives its own key from the secret, by BLAKE2b's personalisation. No key is used for two things.
_FOR_ID: Final = b"qc data id"
_FOR_VALUES: Final = b"qc data values"
_FOR_NAMES: Final = b"qc data names"
_FOR_DIGESTS: Final = b"qc data digests"


class DataKeys:
    """A client's data keys. The first key encrypts values, and all of them can decrypt.

    `names` is a further secret. With it, a client can hide the keys of entries from nodes too.

    docs/operate/configuration.md says how to replace a data key. Never replace `names`: with another secret, clients
    no longer find the existing entries.
    """

    __slots__ = ("_for_values", "_ids", "_keys", "_names")

    def __init__(self, keys: Sequence[bytes], *, names: bytes | None = None) -> None:
        """Take 1 to 16 different keys of 32 secret bytes each. `names` has 32 secret bytes too."""
        if not 1 <= len(keys) <= DATA_KEYS_MAX or len(set(keys)) != len(keys):
            raise ValueError(f"1 to {DATA_KEYS_MAX} different data keys are needed, not {len(keys)}")
        for key in (*keys, *(() if names is None else (names,))):
            if len(key) != KEY_BYTES:
                raise ValueError(f"a data key of {len(key)} bytes; exactly {KEY_BYTES} are needed")
        self._keys = tuple(keys)
        self._names = names
        self._ids = tuple(blake2b(key, digest_size=ID_BYTES, person=_FOR_ID).digest() for key in keys)
        self._for_values = {
            id_: blake2b(key=key, digest_size=KEY_BYTES, person=_FOR_VALUES).digest()
            for id_, key in zip(self._ids, keys, strict=True)
        }

    @classmethod
    def generate(cls) -> DataKeys:
        """Return new random keys."""
        return cls([os.urandom(KEY_BYTES)], names=os.urandom(KEY_BYTES))

    @property
    def ids(self) -> tuple[str, ...]:
        """Return the keys' ids in hex. The first is that of the key that encrypts. The ids are not secret."""
        return tuple(id_.hex() for id_ in self._ids)

    @property
    def has_names(self) -> bool:
        """Return whether there is a secret to hide the keys of entries."""
        return self._names is not None

    def with_key(self, key: bytes, *, first: bool = False) -> DataKeys:
        """Return these keys with `key` added. With `first`, `key` encrypts new values. Otherwise it only decrypts."""
        others = [other for other in self._keys if other != key]
        return DataKeys([key, *others] if first else [*others, key], names=self._names)

    def hidden_name(self, key: bytes) -> bytes:
        """Return the 32 bytes that nodes see instead of an entry's key. The same key always gives the same bytes."""
        assert self._names is not None, "asked for hidden names without a key for them"
        return blake2b(key, key=self._names, digest_size=HIDDEN_NAME_BYTES, person=_FOR_NAMES).digest()

    def seal(self, place: bytes, stamp: bytes, value: bytes) -> bytes:
        """Return `value` encrypted for `place` (see `place_of`) and `stamp`. It grows by `SEALED_BYTES_MORE` bytes."""
        id_ = self._ids[0]
        nonce = os.urandom(NONCE_BYTES)
        body = crypto_aead_xchacha20poly1305_ietf_encrypt(
            value, _SEALED_TAG + place + stamp, nonce, self._for_values[id_]
        )
        return b"".join((_FORM, id_, nonce, body))

    def open(self, place: bytes, stamp: bytes, sealed: bytes) -> bytes:
        """Return the decrypted value. Raises CannotOpen, with the reason if it can be known."""
        if len(sealed) < SEALED_BYTES_MORE or sealed[:1] != _FORM:
            raise CannotOpen(
                "the value is not encrypted, although its namespace requires that: "
                "its writer did not encrypt it, so do not trust it"
            )
        id_ = sealed[1 : 1 + ID_BYTES]
        key = self._for_values.get(id_)
        if key is None:
            raise CannotOpen(
                f"the value is encrypted with the data key {id_.hex()}, and this client has {', '.join(self.ids)}: "
                "add that key to the client's data keys"
            )
        at = 1 + ID_BYTES
        try:
            return crypto_aead_xchacha20poly1305_ietf_decrypt(
                sealed[at + NONCE_BYTES :], _SEALED_TAG + place + stamp, sealed[at : at + NONCE_BYTES], key
            )
        except CryptoError:
            raise CannotOpen(
                f"the value names the data key {id_.hex()}, which does not decrypt it: it was encrypted for another "
                "key of the cache, another write or another cluster, or was altered; an authorised writer put it there"
            ) from None

    def _digest(self, place: bytes, value: bytes) -> bytes:
        """Return 16 bytes that stand for `value` at `place`. Without the first key, nobody can test a guess."""
        return blake2b(place + value, key=self._keys[0], digest_size=16, person=_FOR_DIGESTS).digest()

    def _secrets(self) -> tuple[list[bytes], bytes | None]:
        """Return the arguments from which a worker makes the same keys as its agent."""
        return list(self._keys), self._names

    def __repr__(self) -> str:
        return f"DataKeys(ids={', '.join(self.ids)})"


def place_of(cluster_id: str, slot: bytes) -> bytes:
    """Return the place to which an encrypted value is bound: the cluster, and the slot as nodes see it."""
    name = cluster_id.encode()
    return bytes((len(name),)) + name + slot


def write_data_keys(path: str | os.PathLike[str], keys: DataKeys) -> None:
    """Create a file of data keys that only its owner may read.

    Raises KeyFileError if the file exists or cannot be written.
    """
    lines = [_DATA_KEYS_FORMAT, *(f"key: {key.hex()}" for key in keys._keys)]
    if keys._names is not None:
        lines.append(f"names: {keys._names.hex()}")
    create_secret_file(expanded_path(path), "".join(f"{line}\n" for line in lines))


def read_data_keys(path: str | os.PathLike[str]) -> DataKeys:
    """Return the data keys in a file, in its order. Raises KeyFileError, which never shows the file's content."""
    file = expanded_path(path)
    hint = "Make a key with: quorumcache keygen FILE --role data"
    keys, problem = read_secret(file, partial(_data_keys_from, file), hint=hint)
    if keys is None:
        del path, file  # A user may have given the keys themselves as the path. Keep them out of the traceback.
        raise KeyFileError(problem)
    return keys


def _data_keys_from(path: Path, content: bytes) -> DataKeys:
    try:
        lines = lines_of(content)
    except NotText as problem:
        raise _unusable(path, str(problem)) from None
    if not lines or lines[0] != _DATA_KEYS_FORMAT:
        raise _unusable(path, f"its first line is not {_DATA_KEYS_FORMAT!r}")
    keys: list[bytes] = []
    names: bytes | None = None
    for number, line in enumerate(lines[1:], 2):
        what, _, text = line.partition(":")
        what = what.rstrip()
        text = text.strip().lower()
        if what not in ("key", "names") or len(text) != 64 or set(text) - set("0123456789abcdef"):
            raise _unusable(path, f"line {number} is neither 'key: ' nor 'names: ' with 64 hex digits")
        if what == "key":
            keys.append(bytes.fromhex(text))
        elif names is None:
            names = bytes.fromhex(text)
        else:
            raise _unusable(path, "it has two lines 'names: '")
    try:
        return DataKeys(keys, names=names)
    except ValueError as error:
        raise _unusable(path, str(error)) from None


def _unusable(path: Path, problem: str) -> KeyFileError:
    remedy = remedy_for(path, "Restore a copy, or make new ones.")
    return KeyFileError(f"{path}: is not a usable file of data keys: {problem}. {remedy}")
