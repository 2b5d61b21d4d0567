"""Tests one node's answers about one slot, and finds only faults that no correct node can have.

An answer that differs from the other nodes' answers shows nothing, because a correct node may be behind. A node lies
only if it sends an entry that nobody certified, signs what it must not, or contradicts itself.
"""

from collections.abc import Callable, Generator
from functools import partial
from typing import Final

from quorumcache.core import merkle
from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.model import (
    ABSENT_DIGEST,
    HASH_BYTES,
    PUT,
    Entry,
    Malformed,
    digest_of,
    encode_header,
    header_expires_at,
    header_is_delete,
    header_is_mark,
    header_time,
    slot_of,
    slot_parts,
    stamp_of,
)
from quorumcache.core.proofs.certificate import Verifier, grant_string
from quorumcache.core.testimony import FALSE_GRANT, FALSE_LISTING, FALSE_READ, FORGED_ENTRY, HIDDEN_WRITE
from quorumcache.core.types.base import is_dead

#: The results of a check that found no offence.
PASSED: Final = "passed"
UNANSWERED: Final = "unanswered"

#: How many keys `check_grants` tries to find one that the node serves.
_KEYS_TRIED_MAX: Final = 4096

#: Yields each request, receives its reply, and returns the result.
Steps = Generator[m.Request, m.Reply, str]


def forgery_in(configuration: Configuration, verifier: Verifier, entry: Entry, slot: bytes) -> str:
    """Return why no correct node holds `entry` in `slot`, or an empty string if one might."""
    try:
        return "" if verifier.check_entry(entry).slot == slot else "it belongs to another key"
    except Malformed as error:
        certificate = entry.certificate
        first_epoch = min(each.epoch for each in verifier.chain.values())
        signed_under = verifier.chain.get(certificate.configuration)
        if signed_under is None:
            return "" if first_epoch > configuration.oldest_epoch else str(error)
        # The intent of a compare-and-set may be older than every epoch that the verifier knows.
        intent = (certificate.writer, slot, certificate.root, certificate.signature, signed_under)
        if first_epoch > 1 and certificate.ballot and not verifier.has_signed_intent(*intent):
            return ""
        return str(error)


def cross_check(
    configuration: Configuration, verifier: Verifier, new_id: Callable[[], int], slot: bytes, known: Entry | None = None
) -> Steps:
    """Check a node's answers about `slot`. The result is an offence, `PASSED` or `UNANSWERED`.

    `known` is a verified entry of the slot. A node that lacks it receives it, and must show it afterwards. The driver
    has to give up after op_time. In a longer check, a correct node could lose entries in a power cut between two
    answers, and look like a liar.
    """
    digest = configuration.digest
    read_in_full = partial(_read_in_full, configuration, new_id, slot)
    first = yield from read_in_full()
    if first is None:
        return UNANSWERED
    if first.entry is not None and forgery_in(configuration, verifier, first.entry, slot):
        return FORGED_ENTRY
    if not _is_plain(configuration, slot):
        return PASSED
    if known is not None and _lacks(first, known):
        item = m.Item(known.position, known.header, known.salted, known.path)
        stored = yield m.Commit(new_id(), digest, [m.Bundle(known.certificate, b"", [item])])
        if not isinstance(stored, m.CommitReply) or list(stored.codes) not in ([m.OK], [m.EVICTED]):
            return PASSED  # The node may be full or recovering.
        second = yield from read_in_full()
        return HIDDEN_WRITE if second is not None and _lacks(second, known) else PASSED
    fast = yield m.Read(new_id(), digest, [slot], 0, 1)
    if not isinstance(fast, m.ReadReply):
        return UNANSWERED
    if first.entry is None or fast.digests == ABSENT_DIGEST:
        return PASSED  # The entry may have been stored or evicted between the two answers.
    if (fast.digests, fast.values) == (digest_of(first.entry.header), [first.entry.header, first.entry.salted]):
        return PASSED
    is_withheld = configuration.node_by_key(fast.digests) is not None
    if is_withheld and configuration.is_exact(slot) and is_dead(first.entry.header, fast.clock_us):
        return PASSED  # A change may still prolong the value (§17, expiry 3).
    # A write may have come between the two answers. Then the next full read differs from the first.
    return FALSE_READ if (yield from read_in_full()) == first else PASSED


def check_grants(configuration: Configuration, new_id: Callable[[], int], node: int) -> Steps:
    """Ask `node` to grant a write that nobody signed. A correct node rejects it, and changes nothing."""
    namespace = configuration.namespaces[0].name.encode()
    writer = configuration.nodes[node].key
    for number in range(_KEYS_TRIED_MAX):
        slot = slot_of(namespace, b"%d" % number)
        if node in (group := configuration.group_of(slot)).members:
            header = encode_header(slot, stamp_of(1, writer, 0), PUT, bytes(HASH_BYTES), 0, 0)
            reply = yield m.Prepare(new_id(), configuration.digest, group.id, writer, bytes(64), [header])
            return FALSE_GRANT if isinstance(reply, m.PrepareReply) and any(reply.bitmap) else PASSED
    return PASSED


def check_signature(
    configuration: Configuration, verifier: Verifier, new_id: Callable[[], int], node: int, slot: bytes
) -> Steps:
    """Repeat the prepare of the entry that `node` holds in `slot`, and verify the grant. It changes nothing there.

    Only a write that was alone in its batch can be repeated, because an entry lacks the batch's other headers.
    """
    held = yield from _read_in_full(configuration, new_id, slot)
    if held is None or held.entry is None or not _is_plain(configuration, slot):
        return PASSED
    if forgery_in(configuration, verifier, held.entry, slot):
        return FORGED_ENTRY
    made = held.entry.certificate
    root = merkle.root_of(digest_of(held.entry.header))
    if made.ballot or (made.configuration, made.root) != (configuration.digest, root):
        return PASSED
    reply = yield m.Prepare(new_id(), made.configuration, made.group, made.writer, made.signature, [held.entry.header])
    if not isinstance(reply, m.PrepareReply) or not any(reply.bitmap):
        return PASSED
    message = grant_string(configuration.digest, made.group, root, reply.bitmap)
    return PASSED if verifier.is_signed(configuration.nodes[node].key, message, reply.signature) else FALSE_GRANT


def check_listing(configuration: Configuration, verifier: Verifier, new_id: Callable[[], int], slot: bytes) -> Steps:
    """Check that a node lists the key of `slot` as it shows that key in a read."""
    first = yield from _read_in_full(configuration, new_id, slot)
    if first is None or first.entry is None or not _is_plain(configuration, slot):
        return PASSED
    if forgery_in(configuration, verifier, first.entry, slot):
        return FORGED_ENTRY
    header, (namespace, key, _) = first.entry.header, slot_parts(slot)
    # No other key with this prefix is as short, so the listing has to begin with the key itself.
    group = configuration.group_of(slot)
    start = m.Position(configuration.shard_of(slot))
    listed = yield m.Scan(new_id(), configuration.digest, group.id, namespace, key, start, 1)
    if not isinstance(listed, m.ScanReply) or (listed.keys, listed.digests) == ([key], digest_of(header)):
        return PASSED
    if header_is_delete(header) or header_is_mark(header) or 0 < header_expires_at(header) <= listed.clock_us:
        return PASSED
    if configuration.counts_as_tombstone(header):
        return PASSED
    return FALSE_LISTING if (yield from _read_in_full(configuration, new_id, slot)) == first else PASSED


def _read_in_full(
    configuration: Configuration, new_id: Callable[[], int], slot: bytes
) -> Generator[m.Request, m.Reply, m.FullAnswer | None]:
    reply = yield m.ReadFull(new_id(), configuration.digest, [slot])
    return reply.answers[0] if isinstance(reply, m.ReadFullReply) and len(reply.answers) == 1 else None


def _is_plain(configuration: Configuration, slot: bytes) -> bool:
    """Return whether `slot` is a key without fields that never goes back to an earlier entry."""
    space = configuration.namespace(slot_parts(slot)[0])
    return space is not None and space.mode == "quorum" and space.type in ("register", "exact")


def _lacks(answer: m.FullAnswer, entry: Entry) -> bool:
    """Return whether `answer` shows a state before `entry`, and has no floor that would explain this."""
    return (answer.entry is None or answer.entry.stamp < entry.stamp) and answer.floor_us < header_time(entry.header)
