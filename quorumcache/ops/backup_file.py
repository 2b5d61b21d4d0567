"""Writes and verifies backup files, one key at a time. Verifying needs no node.

A file begins with `BACKUP_MAGIC`. Records follow, each as a length of 4 bytes (big-endian) and msgpack:

1. a head, with the signed configuration;
2. the earlier configurations, the latest first. Each is proven by the digest that its successor names;
3. entries with their certificates. The fields of a key follow its base;
4. an empty record, and the SHA-256 of all bytes before it. That detects damage, but anybody can recompute it.
"""

from __future__ import annotations

import hashlib
import os
import tempfile
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import IO, Final, TypeVar

import msgspec

from quorumcache.core.config import Configuration, SignedConfiguration, canonical
from quorumcache.core.messages.epochs import digest_of_document, read_document
from quorumcache.core.model import PUT, Entry, Malformed, header_slot
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.types.base import base_slot_of, generation_of, is_base_slot
from quorumcache.errors import ConfigurationError, DiskFailed, InvalidProof, Misuse
from quorumcache.wire.codec import PAYLOAD_BYTES_MAX, Unreadable, decode_whole, encode_whole
from quorumcache.wire.disk import sync, sync_directory
from quorumcache.wire.keys import verify
from quorumcache.wire.proof import configuration_in, text_of

BACKUP_MAGIC: Final = b"quorumcache backup 1\n"
T = TypeVar("T")


class _Head(msgspec.Struct, array_like=True, forbid_unknown_fields=True):
    configuration: str
    earlier_count: int
    namespaces: list[str]
    began_us: int


def is_field_of(base: Entry, entry: Entry) -> bool:
    """Return whether `entry` is a field of the same key and generation as `base`. Both must be verified."""
    slot = header_slot(entry.header)
    is_in_key = not is_base_slot(slot) and base_slot_of(slot) == header_slot(base.header)
    return is_in_key and generation_of(entry.header) == generation_of(base.header)


class BackupWriter:
    """Appends records to a backup. `create_backup` returns one."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._checksum = hashlib.sha256(BACKUP_MAGIC)
        file.write(BACKUP_MAGIC)

    def begin(
        self, signed: SignedConfiguration, earlier: Sequence[Configuration], namespaces: Sequence[str], now_us: int
    ) -> None:
        """Write the head. `earlier` has the configurations before `signed`, the latest first."""
        self._append(encode_whole(_Head(text_of(signed), len(earlier), list(namespaces), now_us)))
        for configuration in earlier:
            self._append(encode_whole(canonical(configuration)))

    def add(self, entries: Sequence[Entry]) -> None:
        """Write one key: a single entry, or a base and its fields in the order of their slots."""
        for entry in entries:
            self._append(encode_whole(entry))

    def end(self) -> None:
        """Write the checksum."""
        self._append(b"")
        self._file.write(self._checksum.digest())

    def _append(self, record: bytes) -> None:
        data = len(record).to_bytes(4, "big") + record
        self._checksum.update(data)
        self._file.write(data)


@contextmanager
def create_backup(path: Path) -> Iterator[BackupWriter]:
    """Yield a writer. The file appears, with mode 0600, only if the block succeeds. Raises Misuse and DiskFailed."""
    try:
        if path.exists():
            raise Misuse(f"{path}: exists already, and is not overwritten. Choose another name")
        descriptor, partial = tempfile.mkstemp(".partial", f"{path.name}.", path.parent)
        try:
            with open(descriptor, "wb") as file:
                writer = BackupWriter(file)
                yield writer
                writer.end()
                file.flush()
                sync(descriptor)
            os.replace(partial, path)
        finally:
            Path(partial).unlink(missing_ok=True)
        sync_directory(path.parent)
    except OSError as problem:
        raise DiskFailed(f"{path}: cannot be written: {problem.strerror}") from None


class Backup:
    """An open backup file whose configuration is verified. All methods raise InvalidProof if the file is not valid."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self._checksum = hashlib.sha256(BACKUP_MAGIC)
        if file.read(len(BACKUP_MAGIC)) != BACKUP_MAGIC:
            raise InvalidProof("the file is not a backup, or a later version of quorumcache wrote it")
        head = _decode(self._record(), _Head)
        self.signed = configuration_in(head.configuration)
        self.configuration = self.signed.configuration
        self.namespaces = {x.name: x for x in self.configuration.namespaces if x.name in head.namespaces}
        self.began_us = head.began_us
        chain = [self.configuration]
        for _ in range(head.earlier_count):
            document = _decode(self._record(), bytes)
            if digest_of_document(document) != chain[-1].previous:
                raise InvalidProof("an earlier configuration in the backup is not of its cluster")
            try:
                chain.append(read_document(document))
            except ConfigurationError as fault:
                raise InvalidProof(f"an earlier configuration in the backup is not valid: {fault}") from None
        self._verifier = Verifier(verify, [x for x in chain if x.epoch >= self.configuration.oldest_epoch])
        self._entries_at, self._head_checksum = file.tell(), self._checksum

    def is_from(self, history: Sequence[Configuration]) -> bool:
        """Return whether the backup is of the cluster with these trusted configurations, the latest first."""
        latest = history[0]
        signers = {admin for admin, _ in self.signed.signatures}.intersection(latest.admins)
        is_vouched_for = self.configuration.cluster_id == latest.cluster_id and len(signers) >= latest.admins_needed
        return is_vouched_for or self.configuration in history

    def verify(self) -> dict[str, int]:
        """Verify the whole file, and return the number of keys in each namespace."""
        counts = dict.fromkeys(self.namespaces, 0)
        for namespace, _ in self.read():
            counts[namespace] += 1
        return counts

    def read(self) -> Iterator[tuple[str, list[Entry]]]:
        """Yield the namespace and the verified entries of each key. The checksum is only verified at the end."""
        self._file.seek(self._entries_at)
        self._checksum = self._head_checksum.copy()
        namespace, entries = "", list[Entry]()
        while record := self._record():
            entry = _decode(record, Entry)
            try:
                header = self._verifier.check_entry(entry)
            except Malformed as fault:
                raise InvalidProof(f"an entry in the backup is forged or damaged: {fault}") from None
            if entries and is_field_of(entries[0], entry) and header.slot > header_slot(entries[-1].header):
                entries.append(entry)
                continue
            if entries:
                yield namespace, entries
            namespace, entries = header.namespace.decode(errors="replace"), [entry]
            if not is_base_slot(header.slot) or header.kind != PUT or namespace not in self.namespaces:
                raise InvalidProof("an entry in the backup is out of place")
        if self._file.read(self._checksum.digest_size + 1) != self._checksum.digest():
            raise InvalidProof("the backup's checksum is wrong: the file is damaged")
        if entries:
            yield namespace, entries

    def _record(self) -> bytes:
        return self._take(int.from_bytes(self._take(4), "big"))

    def _take(self, count: int) -> bytes:
        data = self._file.read(min(count, PAYLOAD_BYTES_MAX))
        if len(data) != count:
            raise InvalidProof("the backup is cut off or damaged")
        self._checksum.update(data)
        return data


@contextmanager
def open_backup(path: Path) -> Iterator[Backup]:
    """Yield the backup in a file. Raises Misuse if the file cannot be read, and InvalidProof."""
    try:
        with path.open("rb") as file:
            yield Backup(file)
    except OSError as problem:
        raise Misuse(f"{path}: cannot be read: {problem.strerror or problem}") from None


def _decode(record: bytes, kind: type[T]) -> T:
    try:
        return decode_whole(record, kind)
    except Unreadable as fault:
        raise InvalidProof(f"the backup is damaged: {fault}") from None
