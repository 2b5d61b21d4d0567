"""Writes the keys of a backup into a running cluster.

Nodes refuse old entries, because deleted values must not come back by themselves. So each key is written again, with
a new stamp and by the restoring writer.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Callable, Collection, Iterator
from typing import Final, Literal

from quorumcache.client import Client
from quorumcache.client.collections.counter import AMOUNT_MAX
from quorumcache.client.collections.handle import Handle
from quorumcache.client.namespace.operations import Operations
from quorumcache.client.runtime.outcomes import check_written, error_of
from quorumcache.core.client.exact.draft import Change
from quorumcache.core.client.outcome import Decided, Failed, Found
from quorumcache.core.config import Configuration
from quorumcache.core.model import PUT, Entry, header_expires_at, header_slot, slot_parts
from quorumcache.core.types import FIELD_TYPES
from quorumcache.core.types.siblings import SIBLINGS_OF_WRITER_MAX
from quorumcache.errors import Misuse, OutcomeUnknown, QuorumCacheError, Unavailable
from quorumcache.ops.backup_file import Backup
from quorumcache.wire.sealing import DataKeys, place_of

_log = logging.getLogger("quorumcache.restore")

#: A round of concurrent writes is complete when it has so many entries, or so many bytes of values.
ROUND_ENTRIES: Final = 256
ROUND_BYTES: Final = 8 << 20

#: The result for one key of the backup.
Result = Literal["restored", "exists", "expired", "revoked", "empty", "crowded"]


def check_fit(backup: Backup, namespaces: Collection[str], target: Configuration) -> None:
    """Raise Misuse unless the backup and the cluster `target` have all `namespaces`, with the same kind of values."""
    for name in namespaces:
        old = backup.namespaces.get(name)
        if old is None:
            raise Misuse(f"the backup has no namespace {name!r}; it has {', '.join(backup.namespaces)}")
        new = target.namespace(name.encode())
        if new is None:
            flags = " --encrypt" * (old.encryption == "client") + " --hide-keys" * old.hide_keys
            raise Misuse(
                f"the cluster has no namespace {name}. Choose others with --namespace, or add it: quorumcache admin "
                f"add-namespace {name} --type {old.type}{flags}"
            )
        for setting in ("type", "encryption", "hide_keys"):
            if getattr(old, setting) != getattr(new, setting):
                raise Misuse(
                    f"the namespace {name} has {setting} = {getattr(old, setting)} in the backup, and "
                    f"{getattr(new, setting)} in the cluster. Choose other namespaces with --namespace"
                )


class Restorer:
    """Restores one backup through a connected `client`.

    `source` is the latest known configuration of the backup's cluster. Keys with an entry of a writer that `source` or
    the client's cluster has revoked are left out. `data_keys` must be the client's.
    """

    def __init__(
        self, backup: Backup, client: Client, source: Configuration, data_keys: DataKeys | None, *, overwrite: bool
    ) -> None:
        self._backup = backup
        self._client = client
        self._source = source
        self._data_keys = data_keys
        self._overwrite = overwrite

    async def run(self, namespaces: Collection[str]) -> Counter[Result]:
        """Restore `namespaces`, and return how many keys had each result. Stop at the first error."""
        clients = {name: self._client.namespace(name, attempts=3) for name in namespaces}
        results: Counter[Result] = Counter()
        for keys in self._rounds(namespaces):
            writes = (self._restore(clients[name], entries) for name, entries in keys)
            ends = await asyncio.gather(*writes, return_exceptions=True)
            results.update(end for end in ends if not isinstance(end, BaseException))
            for (name, entries), end in zip(keys, ends, strict=True):
                if isinstance(end, QuorumCacheError):
                    # Unavailable ("nothing happened") and OutcomeUnknown describe one write. They would mislead here,
                    # because earlier keys were restored.
                    kind = QuorumCacheError if isinstance(end, Unavailable | OutcomeUnknown) else type(end)
                    raise kind(
                        f"the restore stopped after {results['restored']} keys, at {_key_of(entries[0])[:80]!r} in "
                        f"{name}: {end}. A map, set, counter or siblings may be incomplete: repeat with --overwrite"
                    ) from end
                if isinstance(end, BaseException):
                    raise end
        return results

    def _rounds(self, namespaces: Collection[str]) -> Iterator[list[tuple[str, list[Entry]]]]:
        # A file may list a key twice. Keep one copy in a round, because two concurrent restores would double a counter.
        keys: dict[bytes, tuple[str, list[Entry]]] = {}
        count = size = 0
        for name, entries in self._backup.read():
            if name not in namespaces:
                continue
            keys[header_slot(entries[0].header)] = (name, entries)
            count += len(entries)
            size += sum(len(entry.salted) for entry in entries)
            if count >= ROUND_ENTRIES or size >= ROUND_BYTES:
                yield list(keys.values())
                keys, count, size = {}, 0, 0
        yield list(keys.values())

    async def _restore(self, client: Client, entries: list[Entry]) -> Result:
        known = (self._backup.configuration, self._source, client.configuration)
        if any(each.is_revoked(entry.certificate.writer) for entry in entries for each in known):
            return "revoked"
        operations = client._operations
        ttl_s = operations.left_s(header_expires_at(entries[0].header))
        if ttl_s is None:
            return "expired"
        if operations.type in FIELD_TYPES:
            return await self._restore_fields(client, entries, ttl_s)
        return await self._restore_plain(operations, entries[0])

    async def _restore_plain(self, operations: Operations, entry: Entry) -> Result:
        """Write the stored bytes unchanged.

        `Client.set` would escape a value that has an envelope or is the root of a Redis collection. Readers would then
        take it for plain bytes (see `escape` in client/values/envelope.py).
        """
        slot, value, expires_at_us = header_slot(entry.header), entry.value, header_expires_at(entry.header)
        if self._backup.namespaces[operations.namespace].encryption == "client":
            assert self._data_keys is not None, "a client without data keys refuses an encrypted namespace"
            # A ciphertext is bound to its cluster and stamp, so the client has to encrypt the value again.
            value = self._data_keys.open(place_of(self._backup.configuration.cluster_id, slot), entry.stamp, value)
        if not self._overwrite and operations.is_exact:
            change = Change(PUT, value, expires_at_us)
            outcome = await operations.compare_and_set(slot, lambda header, _value, _now: None if header else change)
            if isinstance(outcome, Failed):
                raise error_of(outcome)
            return "restored" if isinstance(outcome, Decided) else "exists"
        if not self._overwrite:
            outcome = await operations.read(slot)
            if isinstance(outcome, Found):
                return "exists"
            operations.check_miss(outcome, strict=not operations.configuration.is_primary(slot))
        check_written(await operations.write(slot, PUT, value, expires_at_us))
        return "restored"

    async def _restore_fields(self, client: Client, entries: list[Entry], ttl_s: float) -> Result:
        kind, key = client._operations.type, _key_of(entries[0])
        value = FIELD_TYPES[kind].value_of((entry.header, entry.salted) for entry in entries[1:])
        handles: dict[str, Callable[..., Handle]] = {
            "map": client.map_,
            "set": client.set_,
            "counter": client.counter,
            "siblings": client.siblings,
        }
        handle = handles[kind](key, ttl=ttl_s)
        exists = await handle.exists()
        if exists and not self._overwrite:
            return "exists"
        if kind == "siblings" and len(value) > SIBLINGS_OF_WRITER_MAX:
            _log.warning("%r in %s is left out: it has %d siblings", key, client._operations.namespace, len(value))
            return "crowded"
        if exists:
            await handle.delete()
        if not value:
            return "empty"
        if kind == "map":
            await client.map_(key, ttl=ttl_s).set_many(value)
        elif kind == "set":
            await client.set_(key, ttl=ttl_s).add(*value)
        elif kind == "siblings":
            for sibling in value:
                await client.siblings(key, ttl=ttl_s).write(sibling)
        else:
            while amount := max(-AMOUNT_MAX, min(value, AMOUNT_MAX)):
                await client.counter(key, ttl=ttl_s).add(amount)
                value -= amount
        return "restored"


def _key_of(entry: Entry) -> bytes:
    return slot_parts(header_slot(entry.header))[1]
