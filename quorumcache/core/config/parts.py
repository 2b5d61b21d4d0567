"""The parts of a configuration, as plain data: nodes, writers, namespaces, rights and limits."""

from dataclasses import dataclass, field, fields
from typing import Final

EVERY_WRITER: Final = ("*",)
#: In a namespace's list of readers: clients without a key too.
ANYONE: Final = ("anyone",)
#: The status of a key that only reads. Among readers, "*" includes it. Among writers, nothing does.
READ_ONLY: Final = "read-only"


@dataclass(frozen=True, slots=True)
class NodeInfo:
    """A node. `index` is its position in the list. `address` is a hint, "host:port", or empty if it is not known."""

    index: int
    name: str
    key: bytes
    address: str
    zone: str = ""
    weight: int = 1
    #: Nodes of one team serve the same shards (docs/operate/plan.md). 0 means no team.
    team: int = 0


@dataclass(frozen=True, slots=True)
class Limits:
    """A writer's limits at each node, over all namespaces. 0 means no limit."""

    #: Promises a second. Up to a second's worth may come at once.
    writes_per_s: int = 0
    #: Bytes of headers and values of the writer's current entries.
    bytes_max: int = 0
    keys_max: int = 0
    #: Fields of counters, sets and maps.
    fields_max: int = 0
    value_bytes_max: int = 0
    #: With this limit, every value needs a time to live.
    ttl_s_max: int = 0

    @property
    def are_any(self) -> bool:
        """Return whether there is any limit."""
        return self != _NO_LIMITS


LIMIT_NAMES: Final = tuple(field.name for field in fields(Limits))
_NO_LIMITS: Final = Limits()


@dataclass(frozen=True, slots=True)
class WriterInfo:
    """A client's key.

    `status` is "active", "read-only", "retired" (its entries stay valid) or "revoked" (its entries are dropped).
    """

    name: str
    key: bytes
    status: str = "active"
    limits: Limits = field(default_factory=Limits)
    #: Whether the exact entries of this revoked writer count as tombstones. Otherwise nodes drop them (§17).
    leaves_tombstones: bool = False


@dataclass(frozen=True, slots=True)
class NamespaceInfo:
    """A namespace, and who may use all of it. `Configuration.rights` can add to that."""

    name: str
    #: One of `TYPES` in rules.py. Keys of type "exact" are written by compare-and-set only (§17).
    type: str = "register"
    #: "quorum", or "primary": a write takes one round trip to `ack` nodes, which forward it (§10).
    mode: str = "quorum"
    #: Names, or ("*",) for every writer of the configuration.
    writers: tuple[str, ...] = EVERY_WRITER
    #: The longest value. 0 sets no limit, here and below.
    value_bytes_max: int = 0
    ttl_s_max: int = 0
    #: How much memory of each node the namespace may use.
    quota_bytes: int = 0
    #: "none", or "client": clients encrypt values with keys that nodes do not have.
    encryption: str = "none"
    #: Clients also hide the names of keys.
    hide_keys: bool = False
    #: Names, ("*",), or ("anyone",) for clients without a key too.
    readers: tuple[str, ...] = ANYONE
    ack: int = 1


@dataclass(frozen=True, slots=True)
class RightInfo:
    """The right of some writers to act on the keys of a namespace that begin with a prefix.

    `writers` are names, or ("*",) for all. `may` holds some of ROLES. An empty `prefix` means every key; it has to be
    ASCII.
    """

    writers: tuple[str, ...]
    namespace: str
    may: tuple[str, ...]
    prefix: str = ""
