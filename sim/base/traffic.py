"""The messages, bytes and signatures of a run, by process and purpose."""

import math
from collections import Counter
from typing import Final

COSTS: Final = ("messages", "bytes", "signatures")
BETWEEN_NODES: Final = "between nodes"
OTHER: Final = "other"
#: The purposes that serve no call of the workload.
BACKGROUND: Final = (BETWEEN_NODES, OTHER)
PURPOSES: Final = ("read", "write", *BACKGROUND)
#: The first three belong to the `COSTS`.
TRAFFIC_COLUMNS: Final = ("messages_sent", "bytes_sent", "signatures", "messages_received", "bytes_received")


class Traffic:
    """The costs of a run. `carried` has the network's totals, which the `amounts` have to add up to."""

    def __init__(self) -> None:
        #: By purpose, process and one of `TRAFFIC_COLUMNS`. Shared messages give fractions.
        self.amounts: dict[tuple[str, int, str], float] = {}
        self.carried = Counter[str]()

    def add(self, purpose: str, process: int, column: str, amount: float) -> None:
        """Add to one of the `amounts`."""
        self.amounts[purpose, process, column] = self.amounts.get((purpose, process, column), 0) + amount

    def total(self, cost: str, *purposes: str) -> float:
        """Return the sum of one of the `COSTS` over all processes."""
        wanted = TRAFFIC_COLUMNS[COSTS.index(cost)]
        amounts = self.amounts.items()
        return math.fsum(amount for (purpose, _, column), amount in amounts if column == wanted and purpose in purposes)

    def check(self, message_count: int) -> None:
        """Raise RuntimeError unless the purposes add up to all that was carried, in `message_count` messages."""
        for cost, carried in (*self.carried.items(), ("messages", message_count)):
            if not math.isclose(counted := self.total(cost, *PURPOSES), carried, abs_tol=0.01):
                raise RuntimeError(
                    f"the simulator has a bug: the network has carried {carried:,} {cost}, "
                    f"but the calls and the background have {counted:,.2f}"
                )
