"""The knowledge that all processes of the adversary share: their keys, valid entries and values that they saw.

Each collection has an upper limit.
"""

from collections import Counter
from collections.abc import Callable

from quorumcache.core import merkle
from quorumcache.core import messages as m
from quorumcache.core.config import Configuration, SignedConfiguration
from quorumcache.core.model import (
    Certificate,
    Entry,
    Grant,
    Malformed,
    digest_of,
    encode_header,
    header_slot,
    stamp_of,
    value_hash_of,
)
from quorumcache.core.proofs.certificate import Verifier, grant_string, intent_string
from quorumcache.core.proofs.evidence import Witnessed
from quorumcache.core.quorum import full_bitmap
from sim.base.crypto import Key

#: Parts of messages whose forgeries are counted by themselves.
FORGED_PARTS = ("mark", "reported entry", "reported lock")
_ENTRIES_MAX = 40
_VALUES_MAX = 64


#: The number of vote requests remembered for each slot.
_ASKED_MAX = 16


class Proposal:
    """A batch that one of the adversary's writers signed, and the grants gathered for it."""

    def __init__(self, configuration: Configuration, key: Key, headers: list[bytes], salted: list[bytes]) -> None:
        self.configuration = configuration
        self.headers = headers
        self.salted = salted
        self.leaves = b"".join(digest_of(header) for header in headers)
        self.root = merkle.root_of(self.leaves)
        self.group = configuration.group_of(header_slot(headers[0]))
        self.writer = key.public
        self.signature = key.sign(intent_string(configuration.digest, self.group.id, self.root))
        self.grants: dict[int, Grant] = {}

    def prepare(self, request_id: int) -> m.Prepare:
        """Return the request that asks nodes to promise this batch."""
        return m.Prepare(
            request_id, self.configuration.digest, self.group.id, self.writer, self.signature, self.headers
        )

    def take(self, node: int, reply: m.Reply) -> None:
        """Record the node's grant, if the reply has one."""
        if isinstance(reply, m.PrepareReply) and reply.signature and node in self.group.members:
            self.grants[node] = Grant(node, reply.bitmap, reply.signature)

    def certificate(self) -> Certificate:
        """Return a certificate with all grants so far. It may have fewer than q."""
        grants = tuple(self.grants[node] for node in sorted(self.grants))
        return Certificate(
            self.configuration.digest,
            self.group.id,
            self.root,
            len(self.headers),
            self.writer,
            self.signature,
            grants,
        )

    def entry(self, position: int = 0) -> Entry:
        """Return the write at `position` of the batch as an entry."""
        path = merkle.path_of(self.leaves, position)
        return Entry(self.headers[position], self.salted[position], self.certificate(), position, path)

    def commit(self, request_id: int, configuration: Configuration) -> m.Commit:
        """Return the request that commits the whole batch at nodes whose current configuration is `configuration`."""
        items = [m.Item(i, header, self.salted[i]) for i, header in enumerate(self.headers)]
        bundle = m.Bundle(self.certificate(), self.leaves, items)
        return m.Commit(request_id, configuration.digest, [bundle])


def header_for(slot: bytes, time_us: int, writer: bytes, nonce: int, kind: int, salted: bytes) -> bytes:
    """Return the encoded header for a salted value."""
    return encode_header(slot, stamp_of(time_us, writer, nonce), kind, value_hash_of(salted), len(salted) - 16, 0)


def granted_in_full(key: Key, request: m.Prepare, clock_us: int) -> m.PrepareReply:
    """Return a reply in which `key` grants all headers of `request`."""
    root = merkle.root_of(b"".join(map(digest_of, request.headers)))
    bitmap = full_bitmap(len(request.headers))
    signature = key.sign(grant_string(request.configuration, request.group, root, bitmap))
    return m.PrepareReply(request.id, clock_us, bitmap, signature, [])


class Conspiracy:
    """Everything that the adversary knows, and the keys of its nodes."""

    def __init__(self, configuration: Configuration, verify: Callable[[bytes, bytes, bytes], bool]) -> None:
        self.verifier = Verifier(verify, [configuration])
        self.node_keys: dict[bytes, Key] = {}
        self.entries: dict[bytes, list[Entry]] = {}
        #: The latest values that somebody wrote.
        self.values: dict[bytes, None] = {}
        #: By slot: compare-and-set locks that the adversary saw or made.
        self.locks: dict[bytes, list[m.Locked]] = {}
        #: By slot: the vote requests that the adversary's nodes received.
        self.asked: dict[bytes, list[m.Vote | m.Lock]] = {}
        #: Signed successor configurations, by the digest of the configuration that they replace.
        self.successors: dict[bytes, SignedConfiguration] = {}
        #: Every header that the adversary's writers signed. Checkers accept values of these headers as validly written.
        self.signed: set[bytes] = set()
        #: Signed answers of nodes, the oldest first, by the configuration's digest, the node's key and the slot.
        self.witnessed: dict[tuple[bytes, bytes, bytes], list[Witnessed]] = {}
        #: How many messages of each type the adversary has forged, and how many of `FORGED_PARTS`.
        self.forged: Counter[str] = Counter()

    def hear_of(self, successor: SignedConfiguration) -> None:
        """Record a signed successor, so that entries certified under it can be verified."""
        after = successor.configuration
        self.successors[after.previous or b""] = successor
        self.verifier.chain[after.digest] = after

    def adopt(self, configuration: Configuration) -> None:
        """Record a published configuration, so that entries certified under it can be verified."""
        self.verifier.chain[configuration.digest] = configuration

    def grants_for(self, proposal: Proposal) -> None:
        """Add the grants of all the adversary's nodes in the proposal's group. They ignore what they granted before."""
        configuration = proposal.configuration
        bitmap = full_bitmap(len(proposal.headers))
        message = grant_string(configuration.digest, proposal.group.id, proposal.root, bitmap)
        for node in proposal.group.members:
            key = self.node_keys.get(configuration.nodes[node].key)
            if key is not None:
                proposal.grants[node] = Grant(node, bitmap, key.sign(message))

    def saw_vote(self, request: m.Vote | m.Lock) -> None:
        """Remember a header that somebody proposed."""
        known = self.asked.setdefault(header_slot(request.header), [])
        known.append(request)
        del known[:-_ASKED_MAX]

    def saw_commit(self, request: m.Commit) -> None:
        """Remember the valid entries of a commit."""
        for bundle in request.bundles:
            for item in bundle.items:
                path = item.path
                if bundle.leaves:
                    if 32 * (item.position + 1) > len(bundle.leaves):
                        continue
                    path = merkle.path_of(bundle.leaves, item.position)
                self.saw_entry(Entry(item.header, item.salted, bundle.certificate, item.position, path))

    def saw_entry(self, entry: Entry) -> None:
        """Remember `entry` if it is valid and not known yet."""
        try:
            slot = header_slot(entry.header)
        except Malformed:
            return
        known = self.entries.get(slot, [])
        if any(other.header == entry.header for other in known):
            return
        try:
            self.verifier.check_entry(entry)
        except Malformed:
            return
        if len(known) >= _ENTRIES_MAX:
            del known[0]
        known.append(entry)
        self.entries[slot] = known
        if len(self.values) >= _VALUES_MAX:
            del self.values[next(iter(self.values))]
        self.values[entry.salted[16:]] = None
