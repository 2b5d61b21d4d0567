"""Checks the values of fast reads against their writers' signatures, and remembers the good ones."""

from collections.abc import Callable
from hashlib import blake2b
from itertools import islice, repeat
from typing import Final

from quorumcache.core import merkle
from quorumcache.core import messages as m
from quorumcache.core.client.verifying.authors import AuthorVerifier
from quorumcache.core.config import Configuration
from quorumcache.core.model import ABSENT_DIGEST, Header, Malformed, digest_of, parse_header
from quorumcache.core.proofs.certificate import intent_string
from quorumcache.core.proofs.lineage import check_lineage
from quorumcache.core.types.base import base_slot_of, generation_of
from quorumcache.core.types.digests import bucket_of, slot_in, unpack
from quorumcache.core.types.ranges import WHOLE, contents_in, range_of

#: The approximate memory of each of the three tables of `CheckedAnswers`, and of a row without its bytes.
TABLE_BYTES_MAX: Final = 16 << 20
_ROW_BYTES: Final = 120


class Unproven(Exception):
    """A reply lacks the intent of an entry. That is no lie: the node may be older, or its reply full."""


class _Table:
    """A bounded dict. If it is full, it forgets its older half, and calls `on_drop` with each of these rows."""

    def __init__(self, on_drop: Callable[[bytes, bytes], None] = lambda key, value: None) -> None:
        self._on_drop = on_drop
        self.rows: dict[bytes, bytes] = {}
        self._size_bytes = 0

    def put(self, key: bytes, value: bytes) -> None:
        """Add a row, or replace its value by one of the same size."""
        rows = self.rows
        if key not in rows:
            self._size_bytes += _ROW_BYTES + len(key) + len(value)
        rows[key] = value
        if self._size_bytes > TABLE_BYTES_MAX:
            for old in list(islice(rows, len(rows) // 2)):
                self._on_drop(old, rows[old])
                self._size_bytes -= _ROW_BYTES + len(old) + len(rows.pop(old))


class Intents:
    """The intents of one reply, by the digests of their headers."""

    def __init__(self, reply: m.ReadReply) -> None:
        intents, self.batches = (reply.intents, reply.batches) if isinstance(reply, m.ReadSignedReply) else ([], [])
        self.by_digest = {intent.digest: intent for intent in intents}


class CheckedAnswers:
    """The answers that a client has checked in one epoch. The `check` methods raise Malformed and Unproven."""

    def __init__(self, verifier: AuthorVerifier) -> None:
        self._verifier = verifier
        self._slot_by_checked_header = _Table(lambda raw, slot: self.forget(slot))
        #: The digest of the last checked answer. A key with fields adds a hash of that answer.
        self._answer_by_slot = _Table()
        self._root_by_leaves = _Table()

    def known(self, slots: list[bytes]) -> bytes:
        """Return `ReadSigned.known` for `slots`."""
        found = [*map(self._answer_by_slot.rows.get, slots, repeat(ABSENT_DIGEST))]
        joined = b"".join(found)
        return joined if len(joined) == 32 * len(slots) else b"".join([each[:32] for each in found])

    def are_checked(self, slots: list[bytes], headers: list[bytes]) -> bool:
        """Return whether each of `headers` has been checked, and belongs into its slot."""
        return [*map(self._slot_by_checked_header.rows.get, headers)] == slots

    def check_plain(self, slot: bytes, raw: bytes, intents: Intents) -> None:
        """Check the header of a key without fields. The read compares the value with it."""
        self._answer_by_slot.put(slot, self._check(slot, raw, intents) or digest_of(raw))

    def check_key(self, slot: bytes, digest: bytes, base: bytes, packed: bytes, intents: Intents) -> None:
        """Check the answer about a key with fields, one field or a range."""
        answer = digest + blake2b(digest_of(base) + packed, digest_size=32).digest()
        if self._answer_by_slot.rows.get(slot) == answer:
            return
        if (contents := contents_in(digest, slot, base, packed, 0, self._verifier.revoked)) is None:
            raise Unproven  # A node that is unsure of a key names another digest.
        base_slot = base_slot_of(slot)
        self._check(base_slot, base, intents)
        generation = generation_of(base)
        here = WHOLE if slot == base_slot else range_of(slot)
        if contents[0] is None and packed:
            raise Malformed("fields that the digest does not cover")
        for raw, _ in unpack(packed) if contents[0] else ():  # Revoked fields too have the headers that were signed.
            self._check(field := slot_in(raw), raw, intents)
            is_asked = field == slot if here is None else here.first <= bucket_of(field) <= here.last
            is_of_key = field != base_slot and base_slot_of(field) == base_slot
            is_of_generation = is_of_key and generation_of(raw) == generation
            if not (is_asked and is_of_generation):
                raise Malformed("a field of another key, generation or range")
        self._answer_by_slot.put(slot, answer)

    def forget(self, slot: bytes) -> None:
        """Let the next read of `slot` ask for intents."""
        if (last := self._answer_by_slot.rows.get(slot)) is not None:
            self._answer_by_slot.put(slot, bytes(len(last)))

    def _check(self, slot: bytes, raw: bytes, intents: Intents) -> bytes:
        """Check one header. Return its digest, or empty bytes if it was checked before."""
        if self._slot_by_checked_header.rows.get(raw) == slot:
            return b""
        header = parse_header(raw)
        if header.slot != slot:
            raise Malformed("an entry of another slot")
        if (intent := intents.by_digest.get(header.digest)) is None:
            raise Unproven
        if (then := self._verifier.chain.get(intent.configuration)) is None:
            raise Malformed("an intent of a configuration that is not known or no longer counts")
        self._verifier.check_author(header, then)
        self._check_signature(header, then, self._root_of(intent, intents.batches), intent.signature)
        self._slot_by_checked_header.put(raw, slot)
        return header.digest

    def _root_of(self, intent: m.Intent, batches: list[bytes]) -> bytes:
        if isinstance(intent.tree, bytes):
            if (root := merkle.root_from_path(intent.digest, intent.position, intent.count, intent.tree)) is None:
                raise Malformed("a path that does not fit its batch")
            return root
        leaves = batches[intent.tree] if intent.tree < len(batches) else b""
        if len(leaves) != 32 * intent.count or not leaves.startswith(intent.digest, 32 * intent.position):
            raise Malformed("a header that is not in its place of the batch")
        if (root := self._root_by_leaves.rows.get(leaves)) is None:
            self._root_by_leaves.put(leaves, root := merkle.root_of(leaves))
        return root

    def _check_signature(self, header: Header, then: Configuration, root: bytes, signature: bytes) -> None:
        verifier = self._verifier
        slot = header.slot
        if then.is_exact(slot):
            check_lineage(header)
            is_signed = verifier.has_signed_intent(header.writer, slot, root, signature, then)
        else:
            message = intent_string(then.digest, then.group_of(slot).id, root)
            is_signed = verifier.is_signed(header.writer, message, signature)
        if not is_signed:
            raise Malformed("a header that its writer has not signed")
