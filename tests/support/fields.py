"""Helpers for tests of keys with fields: a configuration with one namespace of each type, and operations on fields."""

from quorumcache.core.client.outcome import Found, Missed, Outcome
from quorumcache.core.config import Configuration, NamespaceInfo
from quorumcache.core.model import DELETE, PUT, slot_of
from quorumcache.core.types import FIELD_TYPES
from quorumcache.core.types.base import field_slot, generation_of, name_field
from tests.support.cluster import Client, Cluster, configuration_of
from tests.support.steps import finish

TYPES = ("set", "map", "counter", "siblings")


def configuration(f: int = 1, **changes: object) -> Configuration:
    """Return a configuration with the register namespace "test" and a namespace for each other type, named after it."""
    spaces = (NamespaceInfo("test"), *(NamespaceInfo(kind, kind) for kind in TYPES))
    return configuration_of(f, **{"namespaces": spaces, **changes})  # type: ignore[arg-type]


def cluster_of(f: int = 1, **changes: object) -> Cluster:
    return Cluster(f, configuration(f, **changes))


def base_slot(kind: str, key: str = "k") -> bytes:
    return slot_of(kind.encode(), key.encode())


def slot_at(kind: str, name: bytes, key: str = "k") -> bytes:
    """Return the slot of a name in a map, or of an element in a set."""
    return field_slot(base_slot(kind, key), name_field(name))


def put(client: Client, kind: str, name: bytes, value: bytes = b"", key: str = "k", *, details: bytes = b"") -> object:
    """Queue a put of one field: a name or an element."""
    token = ("put", kind, name, value, len(client.outcomes), object())
    client.core.write(slot_at(kind, name, key), PUT, value, 0, token, details)
    return token


def remove(client: Client, kind: str, name: bytes, key: str = "k") -> object:
    token = ("remove", kind, name, object())
    client.core.write(slot_at(kind, name, key), DELETE, b"", 0, token)
    return token


def delete_key(client: Client, kind: str, key: str = "k") -> object:
    token = ("delete", kind, object())
    client.core.write(base_slot(kind, key), DELETE, b"", 0, token)
    return token


def expire_key(client: Client, kind: str, expires_at_us: int) -> object:
    token = ("expire", kind, object())
    client.core.write(base_slot(kind), PUT, b"", expires_at_us, token)
    return token


def read(client: Client, slot: bytes) -> Outcome:
    token = ("read", object())
    client.core.read(slot, token)
    outcome = finish(client, token)
    assert isinstance(outcome, Found | Missed), outcome
    return outcome


def value_of(client: Client, kind: str, key: str = "k") -> object:
    """Return the key's value in the form that its type defines, or None for a miss."""
    outcome = read(client, base_slot(kind, key))
    if isinstance(outcome, Missed):
        return None
    assert outcome.fields is not None
    return FIELD_TYPES[kind].value_of(outcome.fields)


def generation(client: Client, kind: str, key: str = "k") -> bytes:
    outcome = read(client, base_slot(kind, key))
    assert isinstance(outcome, Found)
    return generation_of(outcome.header)


def evict_at(cluster: Cluster, node: int, kind: str) -> None:
    """Let `node` evict the key, at a time when all nodes are full."""
    cluster.now_us += 3 * cluster.configuration.max_skew_us
    cluster.nodes[node].slots.drop(base_slot(kind), evicted=True)
    for each in cluster.nodes.values():
        each.slots.memory.pool_of(base_slot(kind)).evicted_us = cluster.now_us
