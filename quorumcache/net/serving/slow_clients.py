"""Limits the memory that slow clients take: replies that they do not read, and uploads that they do not finish.

Each server has one `SlowPeers` for all its connections.
"""

import asyncio
from collections.abc import Callable
from typing import Final

#: A peer counts as slow only after this time, however much memory it takes.
GRACE_S: Final = 1.0


class SlowPeers[K]:
    """Counts the bytes that are kept for each peer, and calls `end(peer)` to end the slowest.

    A peer is ended when the server has waited `wait_s_max` seconds for it. If all peers together take more than
    `bytes_max`, the one with the longest wait ends earlier, but not before `GRACE_S`. Each peer counts as at least
    `least_bytes`, which limits the number of peers too.

    If memory is not short and `has_advanced(peer)` at the end of a wait, the peer gets another wait.
    """

    def __init__(
        self,
        bytes_max: int,
        wait_s_max: float,
        end: Callable[[K], None],
        *,
        least_bytes: int = 0,
        has_advanced: Callable[[K], bool] = lambda _: False,
    ) -> None:
        self._bytes_max = bytes_max
        self._wait_s_max = wait_s_max
        self._end = end
        self._has_advanced = has_advanced
        self._least_bytes = least_bytes
        #: Peer -> when the wait for it began, on the loop's clock, and its bytes. The longest wait comes first.
        self._peers: dict[K, tuple[float, int]] = {}
        self._timer: asyncio.TimerHandle | None = None
        #: The bytes of all peers together.
        self.held_bytes = 0
        self.ended_count = 0

    @property
    def is_full(self) -> bool:
        """Whether the peers take more memory than allowed."""
        return self.held_bytes > self._bytes_max

    def add(self, peer: K, size: int) -> None:
        """Count `size` more bytes for the peer."""
        now_s = asyncio.get_running_loop().time()
        began_s, held_bytes = self._peers.get(peer, (now_s, -1))
        self._peers[peer] = began_s, max(held_bytes, 0) + size
        self.held_bytes += self._counted(max(held_bytes, 0) + size) - self._counted(held_bytes)
        if self._timer is None or self.is_full:
            self._check()

    def remove(self, peer: K) -> None:
        """Stop counting a peer that has caught up or has left."""
        _, held_bytes = self._peers.pop(peer, (0.0, -1))
        self.held_bytes -= self._counted(held_bytes)

    def _counted(self, held_bytes: int) -> int:
        """Return how many bytes a peer counts as. -1 stands for a peer that is not counted."""
        return max(held_bytes, self._least_bytes) if held_bytes >= 0 else 0

    def _check(self) -> None:
        """End the peers that are too slow, and plan the next check."""
        loop = asyncio.get_running_loop()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        while self._peers:
            peer, (began_s, held_bytes) = next(iter(self._peers.items()))
            end_s = began_s + (GRACE_S if self.is_full else self._wait_s_max)
            if loop.time() < end_s:
                self._timer = loop.call_at(end_s, self._check)
                return
            if not self.is_full and self._has_advanced(peer):
                del self._peers[peer]
                self._peers[peer] = loop.time(), held_bytes
                continue
            self.remove(peer)
            self.ended_count += 1
            self._end(peer)
