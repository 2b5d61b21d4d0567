"""Tests one node's answers about one slot, and finds only faults that no correct node can have.

An answer that differs from the other nodes' answers shows nothing, because a correct node may be behind. A node lies
only if it sends an entry that nobody certified, or if it contradicts itself.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.model import ABSENT_DIGEST, Entry, Malformed, digest_of, header_time, slot_parts
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.testimony import FALSE_READ, FORGED_ENTRY, HIDDEN_WRITE

#: The results of a check that found no offence.
PASSED: Final = "passed"
UNANSWERED: Final = "unanswered"

#: Yields each request, receives its reply, and returns the result.
Steps = Generator[m.Request, m.Reply, str]


def forgery_in(configuration: Configuration, verifier: Verifier, entry: Entry, slot: bytes) -> str:
    """Return why no correct node holds `entry` in `slot`, or an empty string if one might."""
    try:
        return "" if verifier.check_entry(entry).slot == slot else "it belongs to another key"
    except Malformed as fault:
        certificate = entry.certificate
        first_epoch = min(each.epoch for each in verifier.chain.values())
        signed_under = verifier.chain.get(certificate.configuration)
        if signed_under is None:
            return "" if first_epoch > configuration.oldest_epoch else str(fault)
        # The intent of a compare-and-set may be older than every epoch that the verifier knows.
        intent = (certificate.writer, slot, certificate.root, certificate.signature, signed_under)
        if first_epoch > 1 and certificate.ballot and not verifier.has_signed_intent(*intent):
            return ""
        return str(fault)


def cross_check(
    configuration: Configuration, verifier: Verifier, new_id: Callable[[], int], slot: bytes, known: Entry | None = None
) -> Steps:
    """Check a node's answers about `slot`. The result is an offence, `PASSED` or `UNANSWERED`.

    `known` is a verified entry of the slot. A node that lacks it receives it, and must show it afterwards. The driver
    has to give up after op_time. In a longer check, a correct node could lose entries in a power cut between two
    answers, and look like a liar.
    """
    digest = configuration.digest

    def read_in_full() -> Generator[m.Request, m.Reply, m.FullAnswer | None]:
        reply = yield m.ReadFull(new_id(), digest, [slot])
        return reply.answers[0] if isinstance(reply, m.ReadFullReply) and len(reply.answers) == 1 else None

    first = yield from read_in_full()
    if first is None:
        return UNANSWERED
    if first.entry is not None and forgery_in(configuration, verifier, first.entry, slot):
        return FORGED_ENTRY
    space = configuration.namespace(slot_parts(slot)[0])
    if space is None or space.mode != "quorum" or space.type not in ("register", "exact"):
        return PASSED  # The checks below need a plain key that never goes back to an earlier entry.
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
    # A write may have come between the two answers. Then the next full read differs from the first.
    return FALSE_READ if (yield from read_in_full()) == first else PASSED


def _lacks(answer: m.FullAnswer, entry: Entry) -> bool:
    """Return whether `answer` shows a state before `entry`, and has no floor that would explain this."""
    return (answer.entry is None or answer.entry.stamp < entry.stamp) and answer.floor_us < header_time(entry.header)
