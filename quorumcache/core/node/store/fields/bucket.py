"""Keeps the hash of a large set or map cheap to update, by hashing its entries (*fields*) in 256 buckets.

Clients compare the hashes of a key that several nodes report. After a write, a node hashes only the changed bucket
again. A `Bucket` keeps its fields sorted at each change, so that hashing needs no sorting (§6).
"""

from bisect import bisect_left, insort

from quorumcache.core.model import DELETE, EXPIRY_AT, HASH_BYTES, KIND_AT, NO_EXPIRY
from quorumcache.core.types.digests import bucket_digest


class Bucket:
    """The sorted `slots` of some fields, and their joined `digests` in the same order.

    `count` of them are not deleted. `expiries` has the sorted expiry times of those, 8 bytes each.
    """

    __slots__ = ("count", "digests", "expiries", "slots")

    def __init__(self) -> None:
        self.slots: list[bytes] = []
        self.digests = bytearray()
        self.count = 0
        self.expiries: list[bytes] = []

    def add(self, slot: bytes, raw: bytes, digest: bytes) -> None:
        """Add the field of a slot that the bucket lacks. `raw` is its header as readers see it."""
        at = bisect_left(self.slots, slot)
        self.slots.insert(at, slot)
        self.digests[at * HASH_BYTES : at * HASH_BYTES] = digest
        self.count += raw[KIND_AT] != DELETE
        if raw[KIND_AT] != DELETE and (expiry := raw[EXPIRY_AT]) != NO_EXPIRY:
            insort(self.expiries, expiry)

    def remove(self, slot: bytes, raw: bytes) -> None:
        """Undo `add`."""
        at = bisect_left(self.slots, slot)
        del self.slots[at], self.digests[at * HASH_BYTES : (at + 1) * HASH_BYTES]
        self.count -= raw[KIND_AT] != DELETE
        if raw[KIND_AT] != DELETE and (expiry := raw[EXPIRY_AT]) != NO_EXPIRY:
            del self.expiries[bisect_left(self.expiries, expiry)]

    def digest(self) -> bytes:
        """Return the bucket's digest."""
        return bucket_digest({b"": bytes(self.digests)})  # They are joined already.

    def short_digests(self) -> bytes:
        """Return the first 8 bytes of each field's digest, joined."""
        return memoryview(bytes(self.digests)).cast("Q")[:: HASH_BYTES // 8].tobytes()
