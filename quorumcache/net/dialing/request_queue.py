"""The requests for one node that have no answer yet. They outlast a session, and the next one sends them again.

The node limits how many bytes of requests may be unanswered (*credit*). Further requests wait in a backlog of limited
size. If the backlog is full, requests are dropped, and the protocol sends them again later. So a node cannot fill the
client's memory.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from quorumcache.core.messages import AnyReply
from quorumcache.wire.codec import MESSAGES_PER_FRAME_MAX

BACKLOG_BYTES_MAX: Final = 32 << 20
#: The target size of a frame. Small requests must not wait long for large ones.
FRAME_BYTES_GOAL: Final = 1 << 20


class RequestQueue:
    """Encoded requests by id. Each is in `backlog` until it is sent, and then in `under_way` until it is answered."""

    def __init__(self) -> None:
        self.backlog: deque[tuple[int, bytes]] = deque()
        self._backlog_ids: set[int] = set()
        self._backlog_bytes = 0
        self.under_way: dict[int, bytes] = {}
        self.under_way_bytes = 0
        self._credit_bytes = 0

    def __contains__(self, request_id: int) -> bool:
        return request_id in self.under_way or request_id in self._backlog_ids

    def add(self, request_id: int, encoded: bytes) -> bool:
        """Queue a new request. Return False if the backlog has no room."""
        if self._backlog_bytes + len(encoded) > BACKLOG_BYTES_MAX:
            return False
        self.backlog.append((request_id, encoded))
        self._backlog_ids.add(request_id)
        self._backlog_bytes += len(encoded)
        return True

    def next_frame(self) -> list[bytes]:
        """Return the requests for the next frame, within the node's credit. They then count as under way."""
        backlog = self.backlog
        under_way = self.under_way
        frame: list[bytes] = []
        size = 0
        while backlog and len(frame) < MESSAGES_PER_FRAME_MAX and size < FRAME_BYTES_GOAL:
            request_id, encoded = backlog[0]
            length = len(encoded)
            # A request that is larger than the whole credit may be sent if no other is unanswered.
            if self.under_way_bytes + length > self._credit_bytes and under_way:
                break
            backlog.popleft()
            self._backlog_ids.discard(request_id)
            self._backlog_bytes -= length
            if request_id not in under_way:
                under_way[request_id] = encoded
                self.under_way_bytes += length
                frame.append(encoded)
                size += length
        return frame

    def answered(self, replies: Iterable[AnyReply]) -> None:
        """Drop the requests that `replies` answer."""
        for reply in replies:
            sent = self.under_way.pop(reply.id, None)
            if sent is not None:
                self.under_way_bytes -= len(sent)

    def begin_session(self, credit_bytes: int) -> None:
        """Take a new session's credit. The unanswered requests of the last session go first, with the same ids."""
        self._credit_bytes = min(credit_bytes, BACKLOG_BYTES_MAX)  # A faulty node may offer 1 GiB and answer nothing.
        self.backlog.extendleft(reversed(self.under_way.items()))
        self._backlog_ids.update(self.under_way)
        self._backlog_bytes += sum(map(len, self.under_way.values()))
        self.under_way.clear()
        self.under_way_bytes = 0

    def prune_backlog(self, is_wanted: Callable[[int], bool]) -> None:
        """Keep only those unsent requests whose ids `is_wanted` accepts."""
        self.backlog = deque(pair for pair in self.backlog if is_wanted(pair[0]))
        self._backlog_ids = {request_id for request_id, _ in self.backlog}
        self._backlog_bytes = sum(len(encoded) for _, encoded in self.backlog)

    def prune_under_way(self, is_wanted: Callable[[int], bool]) -> None:
        """Do `prune_backlog` for the sent requests. Call this only between sessions, because it frees their credit."""
        self.under_way = {request_id: sent for request_id, sent in self.under_way.items() if is_wanted(request_id)}
        self.under_way_bytes = sum(map(len, self.under_way.values()))

    def clear(self) -> list[int]:
        """Drop all requests, and return their ids."""
        ids = [*self.under_way, *self._backlog_ids]
        self.backlog.clear()
        self._backlog_ids.clear()
        self._backlog_bytes = 0
        self.under_way.clear()
        self.under_way_bytes = 0
        return ids
