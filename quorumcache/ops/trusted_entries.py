"""Decides which entries of a leaked key are older than the leak. It writes nothing."""

from collections.abc import AsyncIterator, Collection, Sequence
from dataclasses import dataclass
from typing import Literal

from quorumcache.core.client.transaction.marks import Content, version_of
from quorumcache.core.config.authors import authors_in
from quorumcache.core.model import (
    Entry,
    header_expires_at,
    header_slot,
    slot_of,
    slot_parts,
)
from quorumcache.core.types import FIELD_TYPES
from quorumcache.core.types.base import generation_of
from quorumcache.core.types.counter import writers_of
from quorumcache.driver.namespace.operations import Operations
from quorumcache.errors import PermissionDenied
from quorumcache.ops.backup_file import Backup, BackupKey
from quorumcache.ops.paged_values import is_plain_page, is_tree_page
from quorumcache.ops.shared_keys import without_untrusted
from quorumcache.ops.stored_keys import KeyReader, Source, Stored
from quorumcache.redis_store.records import FUNCTIONS_PREFIX, HIDDEN


@dataclass(frozen=True)
class Trust:
    """The proofs that an entry is older than a leak. A stamp is none, because its writer chooses it."""

    #: Nodes certified the entry in this epoch or an earlier one. 0 trusts no epoch.
    until_epoch: int = 0
    #: A verified backup has the entry.
    backup: Backup | None = None
    #: Whether the writer's other entries may be taken out of shared keys, even of those that the backup lacks.
    drops_rest: bool = False


def is_visible(operations: Operations, slot: bytes) -> bool:
    """Return whether a slot has a key or function library of a program, and no record that gateways can make again."""
    key = slot_parts(slot)[1]
    return not (operations.is_exact and key.startswith(HIDDEN)) or key.startswith(FUNCTIONS_PREFIX)


def has_name(operations: Operations, slot: bytes) -> bool:
    """Return whether a slot has a key that a program knows by name. A part of a large value is none."""
    return is_visible(operations, slot) and not is_plain_page(slot)


async def key_slots(reader: KeyReader) -> AsyncIterator[list[bytes]]:
    """Do `reader.slots` without the pages of exact keys."""
    async for slots in reader.slots():
        yield [slot for slot in slots if not (reader.operations.is_exact and is_tree_page(slot))]


def key_of(operations: Operations, stored: Stored) -> BackupKey:
    """Return an existing key in the form of a backup."""
    first = stored.entries[0]
    return BackupKey(
        operations.namespace, stored.slot, stored.entries, Content(first.salted, header_expires_at(first.header))
    )


def check_may_list(operations: Operations) -> None:
    """Raise PermissionDenied unless the client may read the whole namespace."""
    rights = operations.configuration.rights_table
    reader = operations.public_key or b""
    if not rights.may_read_all(reader, operations.namespace):
        raise PermissionDenied(
            f"keep-data needs the right to read all of {operations.namespace}, which {rights.name_of(reader)} lacks. "
            "Give another --key, or choose other namespaces with --namespace"
        )


class Judge:
    """Judges the entries of the retired `writer` by `trust`."""

    def __init__(self, source: Source, writer: bytes, trust: Trust) -> None:
        self._source = source
        self._writer = writer
        self._trust = trust
        infos = ((each.epoch, each.writer_by_key(writer)) for each in source.earlier())
        self._last_active_epoch = max((epoch for epoch, info in infos if info and info.status == "active"), default=0)
        #: The headers that the operator has chosen to keep.
        self._chosen: set[bytes] = set()
        #: The slot and version of each content of a mark that was found trusted.
        self._contents: set[tuple[bytes, bytes]] = set()

    def accept(self, headers: Collection[bytes]) -> None:
        """Trust `headers` from now on."""
        self._chosen.update(headers)

    def accept_contents(self, marks: Collection[bytes]) -> None:
        """Trust the values that come out of the headers `marks` from now on."""
        self._contents.update((header_slot(mark), version) for mark in marks for version in authors_in(mark))

    def _epoch_of(self, entry: Entry) -> int:
        """Return the last epoch in which the writer can have made an entry, or 0 if no node has signed it."""
        certificate = entry.certificate
        configuration = self._source.verifier.chain.get(certificate.configuration)
        if configuration is None or not certificate.grants:
            return 0
        # A compare-and-set may be finished in a later epoch, but only with votes from when its writer was active.
        return min(configuration.epoch, self._last_active_epoch or configuration.epoch)

    def doubts(self, entries: Sequence[Entry]) -> list[int]:
        """Return the epochs of the writer's untrusted entries among those of one key or page."""
        return list(map(self._epoch_of, self.untrusted(entries)))

    def untrusted(self, entries: Sequence[Entry]) -> list[Entry]:
        """Return the writer's untrusted entries among those of one key or page."""
        doubted = [x for x in self.theirs(entries) if not 0 < self._epoch_of(x) <= self._trust.until_epoch]
        saved = self._trust.backup.headers_in(header_slot(entries[0].header)) if doubted and self._trust.backup else ()
        doubted = [x for x in doubted if (header_slot(x.header), version_of(x.header)) not in self._contents]
        return [entry for entry in doubted if entry.header not in saved and entry.header not in self._chosen]

    def theirs(self, entries: Sequence[Entry]) -> list[Entry]:
        """Return the entries that have data of the writer."""
        return [x for x in entries if self._writer in (*writers_of(x.header, x.salted), *self._authors_in(x).values())]

    def _authors_in(self, entry: Entry) -> dict[bytes, bytes]:
        return authors_in(entry.header) if self._source.client.configuration.is_exact(header_slot(entry.header)) else {}

    async def marks_beside(self, reader: KeyReader, stored: Stored) -> list[Stored]:
        """Return the other marks that ending the writer's mark in `stored` would replace."""
        if not self.theirs(stored.entries) or (mark := stored.seen().mark) is None:
            return []
        namespace = slot_parts(stored.slot)[0]
        marks = []
        async for other in reader.read([slot_of(namespace, key) for key in (mark.identity.anchor, *mark.others)]):
            if (found := other.seen().mark) is not None and found.identity == mark.identity:
                marks.append(other)
        return marks

    def is_shared(self, key: BackupKey) -> bool:
        """Return whether a key has fields of other writers that the backup would not bring back."""
        others = {x.header for x in key.entries[1:] if set(writers_of(x.header, x.salted)) - {self._writer}}
        return bool(others and others.difference(self._trust.backup.headers_in(key.slot) if self._trust.backup else ()))

    def trusted_part(self, key: BackupKey) -> BackupKey | Literal["untrusted", "inseparable"]:
        """Return a key with fields as it would be without its untrusted entries, or the reason to leave it alone."""
        operations, (base, *fields) = self._source.reader(key.namespace).operations, key.entries
        if not (untrusted := {entry.header for entry in self.untrusted(key.entries)}):
            return key
        saved = self._trust.backup.key_in(key.slot) if self._trust.backup else None
        if saved is not None and generation_of(saved.entries[0].header) != generation_of(base.header):
            saved = None  # Nothing tells whether the deletion in between was a thief's.
        earlier = None if saved is None else saved.entries[1:]
        if (left := without_untrusted(FIELD_TYPES[operations.type], self._writer, fields, untrusted, earlier)) is None:
            return "inseparable"
        if saved is None and not self._trust.drops_rest:
            return "untrusted"
        if saved is not None and base.header in untrusted and operations.left_s(saved.content.expires_at_us):
            key = key._replace(content=saved.content)
        return key._replace(entries=[base, *left])
