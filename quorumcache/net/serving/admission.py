"""Decides whether a node accepts another session, with limits for each public key and for clients without one.

No client can take all places.
"""

from collections.abc import Callable
from typing import Final

#: The limit of sessions that are still in their handshake. Beyond it, the oldest of them ends. A handshake takes an
#: honest client a few milliseconds.
OPENINGS_MAX: Final = 256


class Admission:
    """Counts a node's sessions, at most `sessions_max` together.

    Clients without a key may have half of them, and each writer a quarter. Each node of the cluster may have three
    sessions, even if no place is left.

    An *extra* session only makes its client faster. It gets a free place, and ends when another session needs that.
    """

    def __init__(self, sessions_max: int, nodes: frozenset[bytes], *, openings_max: int = OPENINGS_MAX) -> None:
        self._sessions_max = sessions_max
        #: The keys of the cluster's nodes, in this epoch and earlier ones.
        self.nodes = nodes
        self._openings_max = openings_max
        self._openings: dict[object, Callable[[], None]] = {}
        self._counts: dict[bytes, int] = {}
        self._total = 0
        #: For each key, its extra sessions with the functions that end them, the oldest first.
        self._extras: dict[bytes, dict[object, Callable[[], None]]] = {}
        self._extras_count = 0
        self.given_up_count = 0

    @property
    def clients_count(self) -> int:
        """The number of sessions, without extra ones and those of the cluster's nodes."""
        return self._total - sum(self._counts.get(key, 0) for key in self.nodes)

    def begin_handshake(self, session: object, give_up: Callable[[], None]) -> None:
        """Count a session whose handshake begins. `give_up()` is called if it has to end."""
        while len(self._openings) >= self._openings_max:
            oldest = next(iter(self._openings))
            self.given_up_count += 1
            self._openings.pop(oldest)()
        self._openings[session] = give_up

    def end_handshake(self, session: object) -> None:
        """Stop counting a handshake: the session is open, or it ended early."""
        self._openings.pop(session, None)

    def refusal(self, key: bytes, *, is_extra: bool = False) -> str:
        """Return why the node accepts no further session of this key, or an empty string if it does.

        The key is empty for a client without one.
        """
        count = self._counts.get(key, 0)
        total = self._total
        if is_extra:
            count = count + len(self._extras.get(key, ()))
            total = total + self._extras_count
        elif key in self.nodes:
            # One session each for pings, anti-entropy and forwarding. Further sessions get no privilege.
            return "" if count < 3 or total < self._sessions_max else self._full()
        if total >= self._sessions_max:
            return self._full()
        bound = self._bound(key)
        if count >= bound:
            whose = "of your key" if key else "of clients without a key"
            return f"the node allows {bound} sessions {whose}; close one, or try again later"
        return ""

    def enter(self, key: bytes) -> None:
        """Count a new session of this key, and end an extra session if that has its place."""
        self._counts[key] = self._counts.get(key, 0) + 1
        self._total += 1
        if key in self._extras and self._counts[key] + len(self._extras[key]) > self._bound(key):
            self._end_extra(key)
        elif self._extras and self._total + self._extras_count > self._sessions_max:
            self._end_extra(next(iter(self._extras)))

    def leave(self, key: bytes) -> None:
        """Stop counting a session of this key."""
        self._total -= 1
        self._counts[key] -= 1
        if not self._counts[key]:
            del self._counts[key]

    def enter_extra(self, key: bytes, session: object, give_up: Callable[[], None]) -> None:
        """Count a new extra session of this key. `give_up()` is called if it has to end."""
        self._extras.setdefault(key, {})[session] = give_up
        self._extras_count += 1

    def leave_extra(self, key: bytes, session: object) -> None:
        """Stop counting an extra session, if it still counts."""
        if self._extras.get(key, {}).pop(session, None) is not None:
            self._extras_count -= 1
            if not self._extras[key]:
                del self._extras[key]

    def _end_extra(self, key: bytes) -> None:
        session, give_up = next(iter(self._extras[key].items()))
        self.leave_extra(key, session)
        give_up()

    def _bound(self, key: bytes) -> int:
        return max(1, self._sessions_max // 4 if key else self._sessions_max // 2)

    def _full(self) -> str:
        return f"the node allows {self._sessions_max} sessions; try again later"
