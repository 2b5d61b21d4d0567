"""Checks that transactions, plain reads and plain writes of the same keys are strictly serialisable (protocol 18).

There has to be one order of all of them in which each read sees the latest write, and which agrees with real time. The
search is that of Wing and Gong (1993), over all keys at once. Runs that may lose exact entries are not judged.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from sim.checkers.base import Checker
from sim.world.record import Access


def is_serializable(history: Sequence[Access], initial: Mapping[bytes, bytes]) -> bool:
    """Return whether `history` has a valid order. An access without an end may take effect late, or never."""
    ends = [(1 << i, each.end_us) for i, each in enumerate(history) if each.end_us is not None]
    required = sum(bit for bit, _ in ends)
    earlier = [sum(bit for bit, end_us in ends if end_us < each.start_us) for each in history]
    stack: list[tuple[int, dict[bytes, bytes | None]]] = [(0, dict(initial))]
    tried = set()
    while stack:
        done, values = stack.pop()
        if not required & ~done:
            return True
        for i, each in enumerate(history):
            if done >> i & 1 or earlier[i] & ~done or any(values.get(key) != v for key, v in each.reads.items()):
                continue
            after = values | each.writes
            state = (done | 1 << i, frozenset(after.items()))
            if state not in tried and (each.end_us is not None or after != values):
                tried.add(state)
                stack.append((state[0], after))
    return False


class Serializability(Checker):
    """Searches for an order at the end of the run."""

    name = "transactions"
    seen_by_clients = True

    def finished(self) -> None:
        """Check the whole history."""
        view = self.view
        if view.keeps_state and view.evil_writers.issuperset(view.revoked) and not is_serializable(view.accesses, {}):
            self.fail(f"no serial order explains the {len(view.accesses)} transactions, reads and writes")
