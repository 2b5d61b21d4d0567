"""Checks that each slot and stamp has only one certified value (§5.2).

It looks at the certificates that correct nodes accept, and at the values that reads return.
"""

from quorumcache.core import messages as m
from quorumcache.core.model import STAMP_AT, TIME_AT, digest_of, header_slot
from sim.base.record import OK, Op
from sim.protocol.checkers.base import Checker, View, describe
from sim.protocol.world.nodes import NodeProcess


class OneValuePerStamp(Checker):
    """Records the header and the value of each slot and stamp. It forgets the oldest records."""

    name = "one value per stamp"
    remembered_max = 100_000

    def __init__(self, view: View) -> None:
        super().__init__(view)
        self.headers: dict[bytes, bytes] = {}
        self.values: dict[bytes, bytes] = {}

    def committed(self, node: NodeProcess, request: m.Commit, reply: m.CommitReply) -> None:
        """Check the headers that a correct node accepted as certified."""
        for bundle in request.bundles:
            for item in bundle.items:
                self.see(item.header)

    def see(self, header: bytes) -> None:
        """Check and record one certified header."""
        # These bytes of the header are its stamp.
        name = header[STAMP_AT] + header_slot(header)
        digest = self.headers.setdefault(name, header)
        if digest is not header and digest != header:
            self.fail(
                f"two headers are certified under one stamp ({header[TIME_AT].hex()}) of slot "
                f"{header_slot(header)[-8:]!r}: "
                f"{digest_of(digest).hex()[:16]} and {digest_of(header).hex()[:16]}"
            )
        if len(self.headers) > self.remembered_max:
            del self.headers[next(iter(self.headers))]

    def ended(self, op: Op) -> None:
        """Check the value of a read."""
        if op.outcome == OK and op.kind == "read":
            before = self.values.setdefault(op.stamp + op.slot, op.value)
            if len(self.values) > self.remembered_max:
                del self.values[next(iter(self.values))]
            if before != op.value:
                self.fail(f"{describe(op)} returned another value than the {before!r} read before under its stamp")
