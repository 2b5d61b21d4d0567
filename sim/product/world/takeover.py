"""One attacker has all nodes and their keys, but no key of an authorised writer. Each forgery contains `FORGED`."""

from collections.abc import Sequence
from typing import Final

from msgspec.structs import replace

from quorumcache.core import messages as m
from quorumcache.core import model
from quorumcache.core.config import Configuration
from quorumcache.core.model import Entry, header_slot
from quorumcache.core.node.node import Node
from quorumcache.core.types.base import (
    base_slot_of,
    checkpoint_slot,
    field_of,
    field_slot,
    generation_of,
    is_base_slot,
    metadata_of,
    name_field,
)
from quorumcache.core.types.counter import encode_totals
from quorumcache.core.types.pages import CLIENT_PAGE_PREFIX
from quorumcache.testing.behaviours import Behaviour
from quorumcache.testing.false_replies import FalseStore, entries_at
from sim.base.crypto import Key
from sim.product.world.former_keys import FormerKeys
from sim.protocol.world.split_requests import statement_for

FORGED: Final = b"forged"
FORGED_SUM: Final = 666_000_000
#: An honest writer has to store `FORGED` under this key.
DECOY: Final = b"decoy"
TRICKS: Final = {
    "unsigned": "the real writer's name, without its signature",
    "node": "a node signs as a writer",
    "outsider": "a writer signs that is revoked, or has no right",
    "moved": "the real entries of another key",
    "two-faced": "a node that sends values names the real digests, and the others name the forged ones",
    "hints": "only lists and feeds are forged",
    "pages": "only the pages of large values are forged",
    "checkpoint": "a checkpoint among the fields",
    "lock": "reads are honest, but the client has to finish a forged lock",
    "rival": "reads are honest, but a forged entry has won against the client's proposal",
}
_OWNER_RECORD_BYTES_MAX: Final = 48


class _Impostor:
    """Claims a public key, and signs with another key."""

    def __init__(self, public: bytes, key: Key) -> None:
        self.public = public
        self._key = key

    def sign(self, message: bytes) -> bytes:
        return self._key.sign(message)


class Takeover(Behaviour):
    """Give the same object to all `nodes`, so that they agree. Its certificates are of the epoch `then`."""

    def __init__(self, trick: str, then: Configuration, nodes: Sequence[Key], outsider: Key) -> None:
        super().__init__(outsider.sign)
        self._trick = trick
        self._then = then
        self._nodes = nodes
        self._outsider = outsider
        self._locked: set[bytes] = set()

    def answer(self, node: Node, request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply | None:
        if node.configuration.node_by_key(client or b"") is not None:
            return node.handle(request, now_us, client)
        if self._trick in ("lock", "rival"):
            return self._against_proposal(node, request, now_us) or node.handle(request, now_us, client)
        if self._trick == "moved":
            return node.handle(_of_decoy(request), now_us, client)
        return super().answer(node, request, now_us, client)

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        if isinstance(reply, m.ScanReply):
            return replace(reply, keys=[FORGED], digests=model.digest_of(FORGED), stop=None)
        if isinstance(reply, m.ChangesReply):
            entries = [entry for raw in reply.headers for entry in entries_at(node, header_slot(raw))[-1:]]
            return replace(reply, headers=[self._forge(node, entry).header for entry in entries])
        if not isinstance(request, m.Read | m.ReadFull | m.Outline | m.Fields | m.Get | m.Confirm):
            return reply
        if self._trick == "hints":
            return reply
        if self._trick == "checkpoint":
            return self._with_checkpoint(node, reply)
        store = FalseStore()
        for slot in dict.fromkeys(map(base_slot_of, m.slots_read_by(request))):
            for entry in entries_at(node, slot):
                store.put(node, self._forge(node, entry))
        shown = store.answer(node, request, reply)
        if self._trick == "two-faced" and isinstance(reply, m.ReadReply) and reply.values:
            return replace(shown, digests=reply.digests)
        return shown

    def _with_checkpoint(self, node: Node, reply: m.Reply) -> m.Reply:
        if isinstance(reply, m.ReadReply):  # Different digests lead to a full read.
            return replace(reply, digests=node.key * (len(reply.digests) // len(node.key)))
        if isinstance(reply, m.OutlineReply) and reply.entries:
            return replace(reply, entries=[*reply.entries, self._forge(node, reply.entries[0])])
        return reply

    def _forge(self, node: Node, entry: Entry) -> Entry:
        slot = header_slot(entry.header)
        metadata = metadata_of(entry.header)
        trick = self._trick
        kind = node.slots.type_of(slot)
        value = FORGED
        writer = self._nodes[0] if trick in ("node", "checkpoint") else self._outsider
        if trick in ("unsigned", "two-faced"):
            writer = _Impostor(entry.certificate.writer, writer)
        if trick == "pages":
            size = len(entry.value)
            if not model.slot_parts(slot)[1].startswith(CLIENT_PAGE_PREFIX) or size <= _OWNER_RECORD_BYTES_MAX:
                return entry
            value = entry.value[: -len(FORGED)] + FORGED
        elif kind is not None:
            base = base_slot_of(slot)
            generation = generation_of(entry.header)
            if is_base_slot(slot):
                return entry
            if trick == "checkpoint":
                slot = checkpoint_slot(base)
            elif kind.name == "set":
                slot = field_slot(base, name_field(FORGED))
                value = b""
            elif kind.has_own_fields:
                slot = field_slot(base, writer.public + field_of(slot)[32:])
                if kind.name == "counter":
                    value = b""
                    metadata = generation + encode_totals(FORGED_SUM, 0)
        forged = FormerKeys(self._then, self._nodes, writer).entry(slot, value, entry.time_us, metadata)
        if self._then.is_primary(slot):
            forged.certificate = replace(forged.certificate, grants=())
        return forged

    def _against_proposal(self, node: Node, request: m.Request, now_us: int) -> m.Reply | None:
        if isinstance(request, m.VoteAll):
            return m.BallotsReply(request.id, now_us, bytes([m.LOCKED]) * len(request.headers))
        if isinstance(request, m.Commit) and request.bundles[0].items[0].header in self._locked:
            return m.CommitReply(request.id, now_us, bytes([m.OK]), [])
        if not isinstance(request, m.Vote | m.Lock):
            return None
        if (raw := request.header) in self._locked:
            return m.BallotReply(request.id, now_us, m.OK, self._nodes[node.index].sign(statement_for(request)))
        keys = FormerKeys(self._then, self._nodes, self._outsider)
        entry = keys.entry(header_slot(raw), FORGED, model.header_time(raw), metadata_of(raw))
        self.told += 1
        if self._trick == "rival":
            return m.BallotReply(request.id, now_us, m.STALE, entry=entry)
        self._locked.add(entry.header)
        return m.BallotReply(request.id, now_us, m.LOCKED, locked=keys.lock(entry, entry.stamp))


def _of_decoy(request: m.Request) -> m.Request:
    def moved(slot: bytes) -> bytes:
        namespace, _, field = model.slot_parts(slot)
        return model.slot_of(namespace, DECOY, field)

    if isinstance(request, m.Read | m.ReadFull | m.Get):
        return replace(request, slots=list(map(moved, request.slots)))
    return replace(request, slot=moved(request.slot)) if isinstance(request, m.Outline) else request
