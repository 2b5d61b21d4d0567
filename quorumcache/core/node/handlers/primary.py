"""Accepts writes in the mode `primary`, which gives up the guarantee of fresh reads for lower latency.

The node stores a signed write at once, without the approval of a quorum, and forwarding.py passes it on to the other
nodes. An entry therefore has only its writer's signature. Writes may arrive in any order. So the entry with the higher
version (*stamp*) stays, or with the higher hash in a tie, and all nodes end up with the same one (§10).
"""

from quorumcache.core import messages as m
from quorumcache.core.config.model import PRIMARY
from quorumcache.core.config.rights import DELETE_ROLE, WRITE
from quorumcache.core.messages.verification import entries_in
from quorumcache.core.model import (
    BATCH_COUNT_MAX,
    DELETE,
    Certificate,
    Header,
    Malformed,
    slot_parts,
)
from quorumcache.core.node.forwarding import bundles_of
from quorumcache.core.node.handlers import admission, prepare
from quorumcache.core.node.state import NodeState
from quorumcache.core.node.store.records import StoredEntry
from quorumcache.core.proofs.batch import Batch
from quorumcache.core.proofs.certificate import check_value


def put(node: NodeState, request: m.Put, now_us: int, client: bytes | None) -> m.Reply:
    """Answer a `Put`: store each header that the rules allow. Only the batch's writer may send it."""
    if client is not None and client != request.writer:
        # No floor protects deleted entries in this mode, so any reader could otherwise bring one back.
        return m.Reject(request.id, now_us, m.NOT_ALLOWED, "only the writer that signed a batch may put it")
    configuration = node.configuration
    group = node.served_group(request.group)
    headers = prepare.checked_headers(node, request, group, 0, len(request.headers))
    if len(request.salted) != len(headers):
        raise Malformed("a batch needs as many values as headers")
    for header, salted in zip(headers, request.salted, strict=True):
        if not configuration.is_primary(header.slot):
            raise Malformed("a header of a namespace whose mode is not primary")
        check_value(header.raw, salted)
    leaves, root = prepare.checked_batch(node, request, group, headers)
    if not root:
        return m.Reject(request.id, now_us, m.BAD_SIGNATURE, "the batch is not signed by the writer it names")
    certificate = Certificate(configuration.digest, group.id, root, len(headers), request.writer, request.signature, ())
    batch = Batch.of(certificate, leaves, b"")
    codes = bytearray()
    times = []
    detail = ""
    for position, (header, salted) in enumerate(zip(headers, request.salted, strict=True)):
        stored = StoredEntry(header.digest, header.raw, salted, batch, position, None)
        code, time_us, why = _accept(node, header, stored, now_us)
        codes.append(code)
        times.append(time_us)
        detail = detail or why
        if code == m.OK and request.forward:
            node.forwarding.note(header.slot, group.members, now_us)
    return m.PutReply(request.id, now_us, bytes(codes), times if any(times) else [], detail)


def forward(node: NodeState, request: m.Forward, now_us: int, client: bytes | None) -> m.Reply:
    """Answer a `Forward` from another node. This node checks every signature and right again."""
    if client is not None and node.configuration.node_by_key(client) is None:
        return m.Reject(request.id, now_us, m.NOT_ALLOWED, "entries are forwarded by the cluster's nodes")
    if sum(len(bundle.items) for bundle in request.bundles) > BATCH_COUNT_MAX:
        raise Malformed("too many entries at once")
    codes = bytearray()
    for bundle in request.bundles:
        batch = Batch.of(bundle.certificate, bundle.leaves, b"")
        for header, item in entries_in(bundle, node.verifier):
            if node.index not in node.configuration.group_of(header.slot).members:
                raise Malformed("this node does not serve the entry's slot")
            path = None if bundle.leaves else item.path
            stored = StoredEntry(header.digest, header.raw, item.salted, batch, item.position, path)
            code, _, _ = _accept(node, header, stored, now_us)
            codes.append(m.OK if code == m.STALE else code)
    return m.ForwardReply(request.id, now_us, bytes(codes))


def get(node: NodeState, request: m.Get, now_us: int) -> m.Reply:
    """Answer a `Get` with the signed entries of as many of its slots as fit into a reply."""
    slots = node.slots
    found: list[StoredEntry] = []
    size = answered = 0
    behind = False
    for slot in request.slots:
        slot_parts(slot)  # Raises Malformed.
        if size + slots.lacking_bytes > m.REPLY_VALUES_BYTES_MAX:
            break
        answered += 1
        stored = slots.current.get(slot)
        if stored is None or stored.batch.origin.grants_count:
            behind = behind or slots.shard(slot).recovering
            continue
        size += len(stored.header) + len(slots.value_of(stored))
        found.append(stored)
    slots.memory.touched(request.slots[:answered])
    return m.GetReply(request.id, now_us, answered, bundles_of(found), behind)


def restore(node: NodeState, header: Header, stored: StoredEntry, now_us: int) -> int:
    """Store a verified entry from recovery or anti-entropy, and return a commit code.

    Floors do not apply. This mode promises no freshness, so a lost entry may come back from any peer.
    """
    if admission.denial(node, header, now_us, PRIMARY):
        return m.REVOKED
    return keep(node, header, stored, now_us)


def keep(node: NodeState, header: Header, stored: StoredEntry, now_us: int) -> int:
    """Do the same as `restore`, whatever rights the writer has at present."""
    if not is_higher(node, header):
        return m.OK
    if header.time_us > now_us + node.configuration.max_skew_us:
        return m.INVALID
    return m.OK if node.slots.store(header.slot, stored, now_us) else m.COMMIT_FULL


def is_higher(node: NodeState, header: Header) -> bool:
    """Return whether `header` is above the slot's current entry: by stamp, and by digest if the stamps are equal."""
    before = node.slots.current.get(header.slot)
    return before is None or (header.stamp, header.digest) > (before.stamp, before.digest)


def _accept(node: NodeState, header: Header, stored: StoredEntry, now_us: int) -> tuple[int, int, str]:
    """Store an entry if the rules allow it. Return a code (`OK` or one of `REFUSALS`), a time, and a reason.

    The time is the node's clock for `AHEAD`, and the current entry's time if `header` is not higher. Otherwise it is 0.
    """
    slots = node.slots
    denial = admission.denial(node, header, now_us, PRIMARY)
    if denial:
        node.denied(header.writer, DELETE_ROLE if header.kind == DELETE else WRITE)
        return m.DENIED, 0, denial
    before = slots.current.get(header.slot)
    if before is not None and not is_higher(node, header):
        return (m.OK if before.digest == header.digest else m.STALE), before.time_us, ""
    if header.time_us > now_us + node.configuration.max_skew_us:
        return m.AHEAD, now_us, ""
    if slots.allowances is not None:
        code, over = slots.allowances.refusal(header, before, now_us)
        if over:
            node.denied(header.writer, "limit")
            return code, 0, over
        slots.allowances.granted(header, now_us)
    if slots.store(header.slot, stored, now_us):
        return m.OK, 0, ""
    node.refused_counts[m.FULL] += 1
    return m.FULL, 0, ""
