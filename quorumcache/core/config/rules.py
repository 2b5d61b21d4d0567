"""The bounds of a configuration, and the checks of its parts. Every `Configuration` runs them when it is created."""

import re
from collections.abc import Iterable, Sequence
from ipaddress import IPv4Address, IPv6Address

from quorumcache.core.config.parts import (
    ANYONE,
    EVERY_WRITER,
    LIMIT_NAMES,
    READ_ONLY,
    NamespaceInfo,
    NodeInfo,
    RightInfo,
    WriterInfo,
)
from quorumcache.core.config.rights import READ, RIGHT_ROLES
from quorumcache.errors import ConfigurationError

US = 1_000_000

NODES_MAX = 1000
F_MAX = 33
SHARDS_MAX = 65_536
# Placing shards takes a step per node and shard; this many steps take a few seconds.
PLACEMENT_STEPS_MAX = 1 << 22
NAMESPACES_MAX = 1000
WRITERS_MAX = 10_000
ADMINS_MAX = 64
WEIGHT_MAX = 1000
RIGHTS_MAX = 10_000
PREFIX_CHARS_MAX = 255
INTEGER_MAX = (1 << 63) - 1
VALUE_LIMIT_BYTES_MAX = 1 << 30
TTL_S_MAX = (1 << 32) - 1
QUOTA_BYTES_MIN = 1 << 16
QUOTA_BYTES_MAX = 1 << 50
KEY_BYTES = 32
DIGEST_BYTES = 32
SIGNATURE_BYTES = 64

#: A type whose keys have fields describes itself in core/types/.
TYPES = ("register", "siblings", "counter", "set", "map", "exact")
MODES = ("quorum", "primary")
ENCRYPTIONS = ("none", "client")
STATUSES = ("active", READ_ONLY, "retired", "revoked")

_VALID_NAME = re.compile(r"[a-zA-Z0-9_.-]{1,64}")
_HOST_AND_PORT = re.compile(r"(?:[a-zA-Z0-9_.-]{1,253}|\[[0-9a-fA-F:.%]{2,64}\]):([0-9]{1,5})")


def fault(field: str, problem: str) -> ConfigurationError:
    """Return the error that says what is wrong with `field`."""
    return ConfigurationError(f"configuration, {field}: {problem}")


def check_admins(admins: Sequence[bytes], admins_needed: int) -> None:
    """Raise ConfigurationError unless the administrators are distinct, and a majority of them has to sign."""
    check_range("admins (how many)", len(admins), 1, ADMINS_MAX)
    for index, key in enumerate(admins):
        check_bytes(f"admins[{index}]", key, KEY_BYTES)
    _check_distinct("admins", (key.hex() for key in admins))
    check_range("admins_needed", admins_needed, len(admins) // 2 + 1, len(admins))


def check_admin_names(names: Sequence[tuple[str, bytes]]) -> None:
    """Raise ConfigurationError unless the administrators' names and their keys are valid and distinct."""
    check_range("admin_names (how many)", len(names), 0, ADMINS_MAX)
    for index, (name, key) in enumerate(names):
        check_name(f"admin_names[{index}].name", name)
        check_bytes(f"admin_names[{index}].key", key, KEY_BYTES)
    _check_distinct("admin_names, name", (name for name, _ in names))
    _check_keys("admin_names, key", names)


def check_nodes(nodes: Sequence[NodeInfo], f: int, shards: int) -> None:
    """Raise ConfigurationError unless the nodes are valid, distinct, and enough for `f`."""
    check_range("nodes (how many)", len(nodes), 3 * f + 1, NODES_MAX)
    if len(nodes) * shards > PLACEMENT_STEPS_MAX:
        most = PLACEMENT_STEPS_MAX // len(nodes)
        raise fault("shards", f"{shards} are too many for {len(nodes)} nodes; at most {most}")
    for index, node in enumerate(nodes):
        at = f"nodes[{index}]"
        if node.index != index:
            raise fault(f"{at}.index", f"{node.index}, but the node is number {index} in the list")
        check_name(f"{at}.name", node.name)
        check_bytes(f"{at}.key", node.key, KEY_BYTES)
        check_address(f"{at}.address", node.address)
        if node.zone:
            check_name(f"{at}.zone", node.zone)
        check_range(f"{at}.weight", node.weight, 1, WEIGHT_MAX)
        check_range(f"{at}.team", node.team, 0, NODES_MAX)
    _check_distinct("nodes, name", (node.name for node in nodes))
    _check_keys("nodes, key", ((node.name, node.key) for node in nodes))


def check_writers(writers: Sequence[WriterInfo]) -> None:
    """Raise ConfigurationError unless the writers are valid and distinct."""
    check_range("writers (how many)", len(writers), 0, WRITERS_MAX)
    for index, writer in enumerate(writers):
        check_name(f"writers[{index}].name", writer.name)
        check_bytes(f"writers[{index}].key", writer.key, KEY_BYTES)
        _check_choice(f"writers[{index}].status", writer.status, STATUSES)
        if writer.leaves_tombstones and writer.status != "revoked":
            raise fault(f"writers[{index}].leaves_tombstones", "only a revoked writer may have this")
    _check_distinct("writers, name", (writer.name for writer in writers))
    _check_keys("writers, key", ((writer.name, writer.key) for writer in writers))


def check_namespaces(namespaces: Sequence[NamespaceInfo], writers: Sequence[WriterInfo], n: int) -> None:
    """Raise ConfigurationError unless the namespaces are valid and distinct. `n` is the size of a group."""
    names = {writer.name for writer in writers}
    check_range("namespaces (how many)", len(namespaces), 0, NAMESPACES_MAX)
    for index, namespace in enumerate(namespaces):
        at = f"namespaces[{index}]"
        check_name(f"{at}.name", namespace.name)
        _check_choice(f"{at}.type", namespace.type, TYPES)
        _check_choice(f"{at}.mode", namespace.mode, MODES)
        if namespace.mode == "primary" and namespace.type != "register":
            raise fault(f"{at}.mode", "only plain keys can have the mode primary: the other types need a quorum")
        check_range(f"{at}.ack", namespace.ack, 1, n if namespace.mode == "primary" else 1)
        _check_choice(f"{at}.encryption", namespace.encryption, ENCRYPTIONS)
        if namespace.encryption != "none" and namespace.type != "register":
            raise fault(f"{at}.encryption", 'clients encrypt only plain keys, which have type = "register"')
        if namespace.hide_keys and namespace.encryption == "none":
            raise fault(f"{at}.hide_keys", 'keys can be hidden only if values are encrypted: encryption = "client"')
        check_range(f"{at}.value_bytes_max", namespace.value_bytes_max, 0, VALUE_LIMIT_BYTES_MAX)
        check_range(f"{at}.ttl_s_max", namespace.ttl_s_max, 0, TTL_S_MAX)
        if namespace.quota_bytes:
            check_range(f"{at}.quota_bytes", namespace.quota_bytes, QUOTA_BYTES_MIN, QUOTA_BYTES_MAX)
        if namespace.writers != EVERY_WRITER:
            _check_distinct(f"{at}.writers", namespace.writers)
            for name in namespace.writers:
                if name not in names:
                    raise fault(
                        f"{at}.writers",
                        f'{name[:80]!r} is not a writer; name one, or ["*"] alone for every writer',
                    )
    _check_distinct("namespaces, name", (namespace.name for namespace in namespaces))


def check_rights(
    rights: Sequence[RightInfo], namespaces: Iterable[NamespaceInfo], writers: Iterable[WriterInfo]
) -> None:
    """Raise ConfigurationError if rights, readers or limits are out of bounds, or name something that does not
    exist."""
    names = {writer.name for writer in writers}
    spaces = {namespace.name: namespace for namespace in namespaces}
    for index, namespace in enumerate(spaces.values()):
        if namespace.readers not in (ANYONE, EVERY_WRITER):
            _check_names(f"namespaces[{index}].readers", namespace.readers, names, 'or ["*"] or ["anyone"] alone')
    if len(rights) > RIGHTS_MAX:
        raise fault("rights", f"{len(rights)} are too many; at most {RIGHTS_MAX}")
    for index, right in enumerate(rights):
        at = f"rights[{index}]"
        if right.writers != EVERY_WRITER:
            _check_names(f"{at}.writers", right.writers, names, 'or ["*"] alone')
        if right.namespace not in spaces:
            raise fault(f"{at}.namespace", f"{right.namespace[:80]!r} is not a namespace")
        if not right.may or len(set(right.may)) != len(right.may) or not set(right.may) <= set(RIGHT_ROLES):
            raise fault(
                f"{at}.may", f"{right.may!r:.80} is not allowed; name each at most once: {', '.join(RIGHT_ROLES)}"
            )
        if not (right.prefix.isascii() and (right.prefix.isprintable())) or len(right.prefix) > PREFIX_CHARS_MAX:
            raise fault(f"{at}.prefix", f"at most {PREFIX_CHARS_MAX} printable ASCII characters are allowed")
        if right.prefix and spaces[right.namespace].hide_keys:
            raise fault(f"{at}.prefix", "clients hide the keys of the namespace, so nodes see no prefixes")
    for index, writer in enumerate(writers):
        for name in LIMIT_NAMES:
            value = getattr(writer.limits, name)
            if not 0 <= value <= INTEGER_MAX:
                raise fault(f"writers[{index}].{name}", f"{value} is not allowed; 0 to {INTEGER_MAX}")


def check_read_only(
    rights: Iterable[RightInfo], namespaces: Iterable[NamespaceInfo], writers: Iterable[WriterInfo]
) -> None:
    """Raise ConfigurationError if a list of writers, or a right to change keys, names a read-only key."""
    named = {name for namespace in namespaces for name in namespace.writers}
    named.update(name for right in rights if right.may != (READ,) for name in right.writers)
    for writer in writers:
        if writer.status == READ_ONLY and writer.name in named:
            raise fault("writers", f"{writer.name} only reads. Writing needs another key: quorumcache admin add-writer")


def _check_names(at: str, given: Sequence[str], names: set[str], else_: str) -> None:
    for name in given:
        if name not in names:
            raise fault(at, f"{name[:80]!r} is not a writer; name one, {else_}")
    if len(set(given)) != len(given):
        raise fault(at, "a writer occurs twice; each may occur once")


def check_name(field: str, name: str) -> None:
    """Raise ConfigurationError unless `name` is a valid name."""
    if not _VALID_NAME.fullmatch(name):
        raise fault(field, f"{name[:80]!r} is not allowed; 1 to 64 of the characters a-z A-Z 0-9 _ . -")


def check_address(field: str, address: str) -> None:
    """Raise ConfigurationError unless `address` is host:port, or empty."""
    match = _HOST_AND_PORT.fullmatch(address)
    if address and (match is None or not 1 <= int(match[1]) <= 65_535):
        raise fault(field, f"{address[:80]!r} is not allowed; host:port with a port of 1 to 65535, or empty")


def why_unreachable(address: str) -> str:
    """Return why no other machine can connect to `address`, which `check_address` accepts. Otherwise return "".

    A `Configuration` may have such an address, because signed files have to stay valid.
    """
    if not (host := address.rpartition(":")[0]):
        return ""
    labels = host.removesuffix(".").split(".")
    if not host.startswith("[") and not labels[-1].isdigit():
        return "" if all(1 <= len(x) <= 63 for x in labels) else "each part of a name needs 1 to 63 characters"
    try:
        ip = IPv6Address(host[1:-1]) if host.startswith("[") else IPv4Address(host)
    except ValueError:
        return "it is not a valid IP address"
    if ip.is_unspecified:
        return "it stands for all addresses of a machine, and suits only --listen"
    return "it stands for many machines" if ip.is_multicast or host == "255.255.255.255" else ""


def check_reachable(name: str, address: str) -> None:
    """Raise ConfigurationError if no other machine can connect to the node `name` at `address`."""
    if why := why_unreachable(address):
        raise ConfigurationError(f"others cannot reach {name} at {address}: {why}. Name the address of its machine")


def check_bytes(field: str, value: bytes, length: int) -> None:
    """Raise ConfigurationError unless `value` has `length` bytes."""
    if len(value) != length:
        raise fault(field, f"{len(value)} bytes are not allowed; exactly {length} bytes ({2 * length} hex digits)")


def check_range(field: str, value: int, low: int, high: int) -> None:
    """Raise ConfigurationError unless `low <= value <= high`."""
    if not low <= value <= high:
        raise fault(field, f"{value} is not allowed; {low} to {high}")


def _check_choice(field: str, value: str, choices: tuple[str, ...]) -> None:
    if value not in choices:
        raise fault(field, f"{value[:80]!r} is not allowed; one of {', '.join(choices)}")


def _check_distinct(field: str, values: Iterable[str]) -> None:
    seen: set[str] = set()
    for value in values:
        if value in seen:
            raise fault(field, f"{value[:80]!r} occurs twice; each may occur once")
        seen.add(value)


def _check_keys(field: str, pairs: Iterable[tuple[str, bytes]]) -> None:
    seen: dict[bytes, str] = {}
    for name, key in pairs:
        if key in seen:
            raise fault(field, f"{key.hex()} occurs twice, for {seen[key]} and {name}; each needs one of its own")
        seen[key] = name
