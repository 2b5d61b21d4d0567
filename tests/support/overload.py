"""Overload without load."""

import math
from collections.abc import Callable

from quorumcache.client import Client
from quorumcache.driver.flow.window import COUNT_MAX


def jam(client: Client, *, delay_s: float = 0.3) -> Callable[[], None]:
    """Fill the window, as nodes with this delay would. Return the function that frees it."""
    window = client._engine.window
    window.fit(delay_s, 1)
    vars(window)["fit"] = lambda delay_s, used: None
    measured_s, window._measured_s = window._measured_s, math.inf  # Such nodes would keep answering.
    window.enter(COUNT_MAX)

    def free() -> None:
        window._measured_s = measured_s
        del vars(window)["fit"]
        window.leave(COUNT_MAX)

    return free
