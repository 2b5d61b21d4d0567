"""The meaning of each call, in plain Python. It imports nothing of the product."""

import math
from dataclasses import dataclass
from typing import Any

REFUSED = "refused"
#: The short time to live ends whenever a test lets time pass, and the long ones never do.
SHORT_S, LONG_S, STALE_S = 20, 10_000, 50_000


@dataclass
class Key:
    """One key. `value` is bytes, a list for Redis, or the content of a counter, set, map or siblings."""

    now_s: float = 0
    value: Any = None
    end_s: float = -math.inf
    #: For so long after its end, the value stands in for a loader that fails.
    stale_s: float = 0

    def exists(self) -> bool:
        return self.now_s < self.end_s

    def content(self, default: Any = None) -> Any:
        return self.value if self.exists() else default

    def get(self) -> Any:
        return REFUSED if isinstance(self.content(), list) else self.content()

    def ttl(self) -> float | None:
        return self.end_s - self.now_s if self.exists() else None

    def listed(self) -> bool:
        return self.now_s < self.end_s + self.stale_s

    def set(self, value: Any, ttl_s: float | None) -> None:
        self.value, self.end_s, self.stale_s = value, self.now_s + (ttl_s or math.inf), 0

    def delete(self) -> None:
        self.end_s = -math.inf

    def touch(self, ttl_s: float | None) -> bool:
        if self.exists():
            self.set(self.value, ttl_s)
        return self.exists()

    def load(self, value: bytes | None, ttl_s: float) -> Any:
        """`value` is None for a loader that fails."""
        if self.exists():
            return self.get()
        if value is not None:
            self.set(value, ttl_s)
            self.stale_s = STALE_S
        return self.value if self.listed() else REFUSED

    def incr(self) -> Any:
        return REFUSED if self.get() is REFUSED else int(self._change(b"%d" % (int(self.content(0)) + 1)))

    def append(self) -> Any:
        return REFUSED if self.get() is REFUSED else len(self._change(self.content(b"") + b"1"))

    def update(self) -> Any:
        return REFUSED if self.get() is REFUSED else self._change(self.content(b"") + b"1")

    def push(self) -> Any:
        return REFUSED if isinstance(self.content(), bytes) else len(self._change([*self.content([]), b"job"]))

    def change_field(self, kind: str, name: str, number: int, ttl_s: float | None) -> None:
        """Change a key with fields. In a set or map, the number 0 removes the name."""
        if kind == "counter":
            self._change(self.content(0) + number + 1, ttl_s)
        elif kind == "siblings":
            self._change(self.content(0) | 1 << number, ttl_s)
        elif number:
            self._change(self.content({}) | {name: kind == "set_" or number}, ttl_s)
        else:
            self.content({}).pop(name, None)

    def _change(self, value: Any, ttl_s: float | None = None) -> Any:
        """Only a missing key gets `ttl_s`."""
        self.set(value, self.ttl() or ttl_s)
        return value
