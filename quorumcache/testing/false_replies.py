"""Puts false entries into replies, for keys of every type. The lies in behaviours.py choose the entries."""

from collections import ChainMap
from collections.abc import Callable
from copy import copy
from typing import Any, cast

from msgspec.structs import replace

from quorumcache.core import merkle
from quorumcache.core import messages as m
from quorumcache.core.model import Entry, digest_of, header_slot
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.fields.key import Key
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.proofs.batch import Batch
from quorumcache.core.types.base import is_base_slot
from quorumcache.core.types.ranges import range_of


class FalseStore:
    """The keys that a node pretends to hold. The node's own code answers from them, so all digests fit."""

    def __init__(self) -> None:
        self.entries: dict[bytes, StoredEntry] = {}
        self.size_bytes = 0
        self._keys: dict[bytes, Key] = {}

    def put(self, node: Node, entry: Entry) -> None:
        """Add an entry. The base of a key has to come before its fields."""
        slot = header_slot(entry.header)
        batch = Batch.of(entry.certificate)
        held = StoredEntry(digest_of(entry.header), entry.header, entry.salted, batch, entry.position, entry.path)
        self.entries[slot] = held
        self.size_bytes += held.size
        if (place := node.slots.place_of(slot)) != slot:
            self._keys[place].put(slot, held)
        elif node.slots.type_of(slot) is not None and slot not in self._keys:
            self._keys[slot] = Key(held, node.configuration.revoked)

    def answer(self, node: Node, request: m.Request, honest: m.Reply) -> m.Reply:
        """Return the reply to a read as if `node` held these keys. Other keys get their `honest` answer."""
        asked = [slot for slot in m.slots_read_by(request) if slot and node.slots.place_of(slot) in self.entries]
        if not asked or isinstance(honest, m.Reject):
            return honest
        double = copy(node)
        slots = copy(node.slots)
        shown = {slot: self.entries.get(slot) for slot in asked}
        slots.current = cast(Any, ChainMap(shown, cast(Any, slots.current)))
        slots.keys = cast(Any, ChainMap(self._keys, slots.keys))
        slots.values = None  # No false value is on disk.
        double.slots = slots
        double.request_counts = {}
        return double.handle(request, honest.clock_us)


def entries_at(node: Node, slot: bytes) -> list[Entry]:
    """Return the entries that a read of `slot` covers. The base of a key with fields comes first."""
    slots = node.slots
    if (key := slots.keys.get(slots.place_of(slot)) if slot else None) is None:
        return [held.entry()] if (held := slots.current.get(slot)) is not None else []
    if is_base_slot(slot):
        fields = list(key.fields)
    elif (here := range_of(slot)) is not None:
        fields = [field for number in here.buckets for field in key.in_bucket(number)]
    else:
        fields = [slot] if slot in key.fields else []
    return [key.base.entry(), *(key.fields[field].entry() for field in fields)]


def slots_written_by(request: m.Request) -> list[bytes]:
    """Return the slots in which `request` may store an entry. Raises Malformed."""
    if isinstance(request, m.Commit | m.Forward):
        return [header_slot(item.header) for bundle in request.bundles for item in bundle.items]
    if isinstance(request, m.Put):
        return [header_slot(header) for header in request.headers]
    return request.slots if isinstance(request, m.CommitAll) else []


def with_entries(reply: m.Reply, change: Callable[[Entry], Entry | None]) -> m.Reply:
    """Return `reply` with `change` applied to each entry that comes with its certificate. None leaves it out."""

    def one(entry: Entry | None) -> Entry | None:
        return None if entry is None else change(entry)

    def many(entries: list[Entry]) -> list[Entry]:
        return [entry for entry in map(change, entries) if entry is not None]

    match reply:
        case m.ReadFullReply():
            reply = replace(reply, answers=[replace(each, entry=one(each.entry)) for each in reply.answers])
        case m.PrepareReply():
            reply = replace(reply, refusals=[replace(each, proof=one(each.proof)) for each in reply.refusals])
        case m.OutlineReply():
            reply = replace(reply, base=one(reply.base), entries=many(reply.entries))
        case m.FieldsReply() | m.ReportReply():
            reply = replace(reply, entries=many(reply.entries))
        case m.BallotReply():
            reply = replace(reply, entry=one(reply.entry))
        case m.ExactReportReply():
            items = (replace(each, entry=one(each.entry)) for each in reply.items)
            reply = replace(reply, items=[each for each in items if each.entry or each.locked])
        case m.GetReply():
            entries = [_entry_of(bundle, item) for bundle in reply.bundles for item in bundle.items]
            if (changed := many(entries)) != entries:
                reply = replace(reply, bundles=[_bundle_of(entry) for entry in changed])
    return reply


def _entry_of(bundle: m.Bundle, item: m.Item) -> Entry:
    path = merkle.path_of(bundle.leaves, item.position) if bundle.leaves else item.path
    return Entry(item.header, item.salted, bundle.certificate, item.position, path)


def _bundle_of(entry: Entry) -> m.Bundle:
    return m.Bundle(entry.certificate, b"", [m.Item(entry.position, entry.header, entry.salted, entry.path)])
