"""Bounds the work that a node spends on repairs (§8, rule 8)."""


class Budget:
    """A token bucket for one second of work. Users subtract from `left_bytes`, and begin work while it is positive."""

    def __init__(self, bytes_per_s: int, now_us: int) -> None:
        self.bytes_per_s = bytes_per_s
        self.left_bytes = float(bytes_per_s)
        self._refilled_us = now_us

    def refill(self, now_us: int) -> None:
        """Add the bytes for the time since the last call."""
        earned = self.bytes_per_s * (now_us - self._refilled_us) / 1e6
        self.left_bytes = min(float(self.bytes_per_s), self.left_bytes + earned)
        self._refilled_us = now_us

    def cancel_debt_us(self) -> int:
        """Raise an overdrawn budget to 0. Return the time in which it would have earned that much."""
        debt_bytes = max(0.0, -self.left_bytes)
        self.left_bytes += debt_bytes
        return int(debt_bytes * 1e6 / self.bytes_per_s)
