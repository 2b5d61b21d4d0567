"""Encrypts values and hides keys in namespaces with `encryption = "client"`, by means of files/data_keys.py."""

from quorumcache.core.config import Configuration, NamespaceInfo
from quorumcache.driver.values.keyring import Keyring
from quorumcache.errors import Misuse
from quorumcache.files.data_keys import SEALED_BYTES_MORE, DataKeys, place_of


class Encryption:
    """Applies the data keys of one namespace."""

    __slots__ = ("_cluster_id", "_hides", "_keys")

    #: The bytes that encryption adds to a value.
    bytes_more = SEALED_BYTES_MORE

    def __init__(self, cluster_id: str, info: NamespaceInfo, keys: DataKeys) -> None:
        self._cluster_id = cluster_id
        self._keys = keys
        self._hides = info.hide_keys

    @property
    def hides_keys(self) -> bool:
        """Whether nodes see a keyed hash in place of each key."""
        return self._hides

    def name_of(self, key: bytes) -> bytes:
        """Return `key` as nodes see it."""
        return self._keys.hidden_name(key) if self._hides else key

    def seal(self, slot: bytes, stamp: bytes, value: bytes) -> bytes:
        """Encrypt `value` for the write of `slot` with `stamp`."""
        return self._keys.seal(place_of(self._cluster_id, slot), stamp, value)

    def digest(self, slot: bytes, value: bytes) -> bytes:
        """Return a keyed hash of `value` in `slot`."""
        return self._keys._digest(place_of(self._cluster_id, slot), value)

    def open(self, slot: bytes, stamp: bytes, sealed: bytes) -> bytes:
        """Decrypt a value that was read from `slot` with `stamp`. Raises CannotOpen."""
        return self._keys.open(place_of(self._cluster_id, slot), stamp, sealed)


def encryption_for(configuration: Configuration, namespace: str, keyring: Keyring | None) -> Encryption | None:
    """Return the encryption of `namespace`, or None if it has none.

    Raises KeyFileError. Raises Misuse if data keys are missing, or if they are given but no namespace uses them.
    """
    is_expected = keyring is not None and keyring.is_given
    if is_expected and not any(info.encryption == "client" for info in configuration.namespaces):
        raise Misuse(
            "data keys are given, but no namespace of the cluster has encryption = 'client': values stay unencrypted"
        )
    info = configuration.namespace(namespace.encode())
    if info is None or info.encryption != "client":
        return None
    if keyring is None:
        raise Misuse(
            f"clients encrypt the values of the namespace {namespace!r}: name the file of data keys "
            "(data_keys=... or --data-keys)"
        )
    keys = keyring(namespace)
    if info.hide_keys and not keys.has_names:
        raise Misuse(
            f"clients hide the keys of the namespace {namespace!r}, but {keys!r} lack the secret for that: "
            "their file has no line 'names: '"
        )
    return Encryption(configuration.cluster_id, info, keys)
