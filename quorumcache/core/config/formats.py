"""The settings of a namespace for which a client encodes its requests (§9).

A namespace loses its entries if it gets another format: by encryption, or because it is removed and added again.
"""

from collections.abc import Mapping
from typing import NamedTuple

from quorumcache.core.config.model import Configuration
from quorumcache.core.config.parts import NamespaceInfo


class Format(NamedTuple):
    """`NamespaceInfo` explains the fields."""

    type: str
    mode: str = "quorum"
    encryption: str = "none"
    hide_keys: bool = False


#: The format of each namespace, by its name.
Formats = Mapping[bytes, Format]


def format_of(info: NamespaceInfo) -> Format:
    """Return the format of a namespace."""
    return Format(info.type, info.mode, info.encryption, info.hide_keys)


def formats_in(configuration: Configuration) -> dict[bytes, Format]:
    """Return the formats of all namespaces."""
    return {info.name.encode(): format_of(info) for info in configuration.namespaces}


def ended_formats(before: Configuration, after: Configuration) -> set[bytes]:
    """Return the namespaces of `before` that `after` lacks, or has in another format."""
    present = formats_in(after)
    return {name for name, former in formats_in(before).items() if present.get(name) != former}


def namespace_of(slot: bytes) -> bytes:
    """Return the name of the slot's namespace."""
    return slot[1 : 1 + slot[0]]


def last_drop_of(configuration: Configuration) -> int:
    """Return the last epoch that has removed or encrypted a namespace, or has dropped older entries. 0 means none."""
    return max(configuration.removal_epoch, configuration.oldest_epoch if configuration.oldest_epoch > 1 else 0)


def keys_text(kind: str) -> str:
    """Return the keys of a namespace of type `kind`, in the words of the manual."""
    return "plain keys" if kind == "register" else f"keys of type {kind}"
