"""Copies the keys of a running cluster, with their certificates, into a backup file.

A client lists and reads the keys, so a backup withstands lying nodes as any read does.
"""

from __future__ import annotations

import asyncio
import logging
import random
from collections.abc import AsyncIterator, Callable, Sequence
from typing import Final

from quorumcache.client import Client
from quorumcache.client.listing import Pages, stored_keys
from quorumcache.client.namespace.operations import Operations
from quorumcache.client.values.keys import key_bytes
from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Found
from quorumcache.core.config import SignedConfiguration
from quorumcache.core.model import (
    SALT_BYTES,
    Entry,
    Malformed,
    header_slot,
    header_stamp,
    header_time,
    slot_of,
    slot_parts,
)
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.types import FIELD_TYPES
from quorumcache.core.types.base import field_slot, generation_of, name_field
from quorumcache.errors import Unavailable
from quorumcache.ops.backup_file import BackupWriter, is_field_of
from quorumcache.ops.sessions import Sessions, open_sessions
from quorumcache.wire.keys import SigningKey
from quorumcache.wire.sealing import DataKeys

#: Plain keys that are read at the same time. Each has 1 MiB at most.
KEYS_AT_ONCE: Final = 64
#: How often a key with fields is read, if it is deleted and created again meanwhile.
KEY_READS_MAX: Final = 3
#: The limit of pages when one node sends one key's fields. The largest key needs fewer.
FIELD_PAGES_MAX: Final = 1024
_ALL_BUCKETS: Final = bytes(range(256))

_log = logging.getLogger("quorumcache.backup")


async def back_up(
    signed: SignedConfiguration,
    key: SigningKey | None,
    namespaces: Sequence[str],
    writer: BackupWriter,
    *,
    timeout_s: float,
    has_pages: Callable[[bytes], bool] = lambda value: False,
) -> dict[str, int]:
    """Write all keys of `namespaces` to `writer`, and return the number of keys in each.

    `signed` must be the cluster's present configuration. Raises Unavailable if it changes, or if a key cannot be read.
    `has_pages` tells whether an exact value is the root of a large Redis collection.
    """
    configuration = signed.configuration
    # A client refuses encrypted namespaces without data keys. Random keys will do, because a backup never decrypts.
    unused = DataKeys.generate() if any(x.encryption == "client" for x in configuration.namespaces) else None
    counts = dict.fromkeys(namespaces, 0)
    async with (
        Client(signed, key=key, timeout=timeout_s, data_keys=unused) as client,
        open_sessions(configuration, key, timeout_s=timeout_s) as sessions,
    ):
        spaces = [client.namespace(name, attempts=3)._operations for name in counts]
        verifier = await sessions.verifier()
        chain = sorted(verifier.chain.values(), key=lambda each: -each.epoch)
        writer.begin(signed, chain[1:], list(counts), client.time_us)
        for operations in spaces:
            began_us, roots = client.time_us, []
            async for entries in _Reader(operations, sessions, verifier).all_keys():
                writer.add(entries)
                counts[operations.namespace] += 1
                if operations.is_exact and has_pages(entries[0].salted[SALT_BYTES:]):
                    roots.append(entries[0].header)
            await _warn_of_changes(operations, roots, began_us)
    return counts


async def _warn_of_changes(operations: Operations, roots: list[bytes], began_us: int) -> None:
    """Log each collection that may have changed since `began_us`. `roots` has the headers that the backup holds.

    A collection keeps its pages as long as its root stays the same. Otherwise the backup may have missed some.
    """
    # A write can take effect later than its stamp says, so stamps just below `began_us` count too.
    quiet_us = began_us - operations.configuration.op_time_us - 2 * operations.configuration.max_skew_us
    for at in range(0, len(roots), KEYS_AT_ONCE):
        headers = roots[at : at + KEYS_AT_ONCE]
        outcomes = await asyncio.gather(*(operations.read(header_slot(header), full=True) for header in headers))
        for header, now in zip(headers, outcomes, strict=True):
            if header_time(header) >= quiet_us or not isinstance(now, Found) or now.header != header:
                _log.warning(
                    "the backup may lack parts of the Redis collection %r in %s, which changed during the backup or "
                    "just before it. Stop the writes to this key, and make another backup",
                    slot_parts(header_slot(header))[1].decode(errors="replace"),
                    operations.namespace,
                )


class _Reader:
    """Reads the keys of one namespace with their certificates."""

    def __init__(self, operations: Operations, sessions: Sessions, verifier: Verifier) -> None:
        self._operations = operations
        self._sessions = sessions
        self._verifier = verifier

    async def all_keys(self) -> AsyncIterator[list[Entry]]:
        operations = self._operations
        step = 1 if operations.type in FIELD_TYPES else KEYS_AT_ONCE  # Only one task at a time may use the sessions.
        pages = Pages(operations, b"", await stored_keys(operations))
        while (keys := await pages.next()) is not None:
            slots = [slot_of(operations.namespace.encode(), key_bytes(key)) for key in keys]
            for at in range(0, len(slots), step):
                for entries in filter(None, await asyncio.gather(*map(self._read, slots[at : at + step]))):
                    yield entries

    async def _read(self, slot: bytes) -> list[Entry]:
        """Return the entries of a key, or none if the key is gone."""
        operations = self._operations
        for _ in range(KEY_READS_MAX):
            found = await operations.read(slot, full=True)
            if operations.configuration != self._sessions.configuration:
                raise Unavailable("the cluster's configuration changed during the backup")
            if not isinstance(found, Found):
                operations.check_miss(found, strict=not operations.configuration.is_primary(slot))
                return []
            if found.entry is None and operations.is_exact:
                raise Unavailable("an unfinished transaction holds a key: run the backup with a key that may write it")
            entry = found.entry or await self._base_of_large_key(found)
            if entry is None:
                continue
            if entry.certificate.configuration not in self._verifier.chain:
                raise Unavailable("a key is from an earlier epoch, whose configuration no node has sent")
            if not found.fields:
                return [entry]
            if fields := await self._certified_fields(entry, [header for header, _ in found.fields]):
                return [entry, *fields]
        raise Unavailable(f"no node sent the certificates of a key in the namespace {operations.namespace}")

    async def _base_of_large_key(self, found: Found) -> Entry | None:
        """Return the base of a key that the client read in parts, or None if the key was replaced meanwhile."""
        # The read of any single field returns the base with its certificate.
        again = await self._operations.read(field_slot(header_slot(found.header), name_field(b"")), full=True)
        if isinstance(again, Found) and generation_of(again.header) == generation_of(found.header):
            return again.entry
        return None

    async def _certified_fields(self, base: Entry, wanted: list[bytes]) -> list[Entry]:
        """Return the entries of the `wanted` headers, or newer ones. Return none if the nodes do not have them all.

        A client's read returns fields without certificates, so this asks one node after the other.
        """
        kind = FIELD_TYPES[self._operations.type]
        members = self._sessions.configuration.group_of(header_slot(base.header)).members
        newest: dict[bytes, Entry] = {}

        def is_covered(header: bytes) -> bool:
            if (entry := newest.get(header_slot(header))) is not None:
                return entry.stamp >= header_stamp(header)
            return kind.replaced(header, (other.header for other in newest.values()))

        for node in random.sample(members, len(members)):
            async for entry in self._fields_at(node, base):
                slot = header_slot(entry.header)
                if slot not in newest or newest[slot].stamp < entry.stamp:
                    newest[slot] = entry
            if all(map(is_covered, wanted)):
                return [newest[slot] for slot in sorted(newest)]
        return []

    async def _fields_at(self, node: int, base: Entry) -> AsyncIterator[Entry]:
        """Yield the node's fields of the key, up to the first one that is not valid."""
        sessions, after = self._sessions, b""
        configuration, slot = sessions.configuration, header_slot(base.header)
        for _ in range(FIELD_PAGES_MAX):
            request = m.Fields(sessions.new_id(), configuration.digest, slot, _ALL_BUCKETS, after, b"")
            reply = (await sessions.ask_all([node], request, m.FieldsReply)).get(node)
            if reply is None or not reply.entries:
                return
            for entry in reply.entries:
                try:
                    header = self._verifier.check_entry(entry)
                except Malformed:
                    return  # This node lies. The caller asks the next one.
                if not is_field_of(base, entry) or configuration.is_revoked(header.writer):
                    return
                after = header.slot
                yield entry
            if not reply.more:
                return
