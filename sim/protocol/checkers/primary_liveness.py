"""Checks that operations in mode `primary` end in time (§10), and succeed after the faults.

Up to f Byzantine nodes must not prevent that, because clients pass over nodes that do not help.
"""

from sim.base.record import FAILED, UNKNOWN, Op
from sim.protocol.checkers.base import Checker, describe

_SLACK_US = 2_000


class PrimaryLiveness(Checker):
    """Measures how long operations take, and checks how they end."""

    name = "liveness of primary"
    about = "primary"
    seen_by_clients = True

    def ended(self, op: Op) -> None:
        """Check the operation's time. Check its result too, if no fault can excuse a failure."""
        assert op.end_us is not None
        begun = 1 + self.view.moves_since(op.client, op.start_us)
        limit_us = begun * self.view.op_time_us * (1 if op.kind == "read" else 2)
        took_us = op.end_us - op.start_us
        if took_us > limit_us + limit_us // 1000 + _SLACK_US:
            self.fail(f"{describe(op)} took {took_us / 1000:.1f} ms; {limit_us / 1000:.1f} ms are allowed")
        if op.outcome not in (FAILED, UNKNOWN) or "denied" in op.detail:
            return
        if op.phase == "final" and "evict" not in self.view.features:
            self.fail(f"{describe(op)} failed although the network had healed")
        elif self.view.reachable and not (op.client == 0 and "far" in self.view.features):
            # Each attempt of the distant client can lose to a closer client's write.
            self.fail(f"{describe(op)} failed although all correct nodes could be reached")
