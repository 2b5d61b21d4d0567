"""Checks the right that a restore needs for the times to live of counters, sets, maps and siblings."""

from collections.abc import Iterable

from quorumcache.core.config.rights import DELETE_ROLE
from quorumcache.core.model import header_expires_at, slot_parts
from quorumcache.core.types import FIELD_TYPES
from quorumcache.driver.namespace.operations import Operations
from quorumcache.errors import PermissionDenied
from quorumcache.ops.backup_file import BackupKey, name_of


def may_delete(operations: Operations, name: bytes) -> bool:
    """Return whether the client may delete the key `name`. An empty name stands for its whole namespace."""
    rights = operations.configuration.rights_table
    return rights.may(operations.writer or b"", DELETE_ROLE, operations.namespace.encode(), name)


def check_times_to_live(operations: Operations, keys: Iterable[BackupKey]) -> None:
    """Raise PermissionDenied if a CRDT in `keys`, or a part of it, will expire, and the client may not delete it."""
    if operations.type not in FIELD_TYPES or may_delete(operations, b""):
        return
    now_us = operations.cluster_us()
    for key in keys:
        has_expired = 0 < key.content.expires_at_us <= now_us
        will_expire = not has_expired and any(header_expires_at(entry.header) > now_us for entry in key.entries)
        if will_expire and not may_delete(operations, slot_parts(key.slot)[1]):
            raise PermissionDenied(
                f"nothing was restored: {name_of(key.slot)} has a time to live, and the writer needs the right to "
                "delete for that. Use another --key, or choose other namespaces with --namespace"
            )
