"""Limits the bytes of values that a client has in flight to those that its link carries in time (§14b, rule 14).

Writes that leave together share the link. Without this limit, all of them could miss op_time although each fits.
"""

from collections.abc import Iterable
from typing import Any, Final

from quorumcache.core.client.outcome import UNAVAILABLE, UNKNOWN, Failed
from quorumcache.core.round_trips import fitted

#: The limit until the link has shown that it carries more. The largest value in flight may exceed it.
UPLINK_BYTES_MIN: Final = 48 << 10
#: The share of the limit that may join a full uplink. Such values spend their op_time behind the largest one.
BESIDE_LARGEST_SHARE: Final = 1 / 16
#: One measurement raises the limit to so many times the measured bytes at most.
GROWTH_MAX: Final = 64
#: Limits are fitted as if op_time were at least this. A quarter of a short one is less than a write's round trips.
FITTED_TIME_US_MIN: Final = 5_000_000
#: Values up to this size are not counted. An idle client's window of them fits the lowest limit.
LIGHT_BYTES: Final = 192


class Uplink:
    """The values that one client has in flight. Bytes count once, although each node gets a copy."""

    def __init__(self) -> None:
        self.used_bytes = 0
        #: Set while a group has no quorum. The limit would then only delay errors, and calls to other groups.
        self.is_in_outage = False
        self._bytes_max = UPLINK_BYTES_MIN
        self._sizes: dict[Any, int] = {}  # by token

    def is_full(self, more_bytes: int = 0) -> bool:
        """Return whether the limit is reached, once `more_bytes` are in flight too."""
        return self.used_bytes + more_bytes >= self._bytes_max and not self.is_in_outage

    def fits_beside_largest(self, size_bytes: int) -> bool:
        """Return whether `size_bytes` may join a full uplink, because it has little beside its largest value."""
        if size_bytes <= LIGHT_BYTES:
            return True
        others_bytes = self.used_bytes - max(self._sizes.values(), default=0)
        return others_bytes + size_bytes < BESIDE_LARGEST_SHARE * self._bytes_max

    def add(self, token: Any, size_bytes: int) -> None:
        """Count values of `size_bytes` until the operation of `token` ends."""
        if size_bytes > LIGHT_BYTES:
            self._sizes[token] = self.size_of(token) + size_bytes
            self.used_bytes += size_bytes

    def size_of(self, token: Any) -> int:
        """Return the bytes that are counted for `token`."""
        return self._sizes.get(token, 0)

    def end(self, done: Iterable[tuple[Any, object]]) -> bool:
        """Take pairs of token and outcome. Return whether a counted write has failed for lack of answers."""
        has_failed = False
        for token, outcome in done:
            size_bytes = self._sizes.pop(token, 0)
            self.used_bytes -= size_bytes
            if size_bytes and type(outcome) is Failed:
                has_failed |= outcome.kind in (UNKNOWN, UNAVAILABLE)
                if outcome.kind == UNKNOWN:
                    self._bytes_max = UPLINK_BYTES_MIN  # The value was sent, so the link may have become slower.
        return has_failed

    def fit(self, size_bytes: int, took_s: float, op_time_us: int) -> None:
        """Take a measurement: the link has carried `size_bytes` to each node in `took_s` at most."""
        allowed_us = max(op_time_us, FITTED_TIME_US_MIN)
        limit = fitted(self._bytes_max, size_bytes, took_s * 1e6, allowed_us, GROWTH_MAX)
        self._bytes_max = max(UPLINK_BYTES_MIN, limit)
