"""The answers that wait for a worker's socket. Many readers of one large value share one copy of it."""

from collections import deque
from typing import Final

#: A body of this size is large. `AnswerQueue.take` returns about `TAKE_BYTES` at a time.
LARGE_BYTES: Final = 8 << 10
TAKE_BYTES: Final = 1 << 20
#: About the memory of the objects for one frame.
_OBJECT_BYTES: Final = 128


class AnswerQueue:
    """A queue of frames. `size_bytes` is their memory."""

    def __init__(self) -> None:
        #: The head and the body of each frame. A large body is shared with an equal one before it.
        self._frames: deque[tuple[bytes, bytes]] = deque()
        self.size_bytes = 0

    def __bool__(self) -> bool:
        return bool(self._frames)

    def add(self, head: bytes, body: bytes) -> int:
        """Queue a frame, and return by how much `size_bytes` has grown."""
        added_bytes = _OBJECT_BYTES + len(head)
        before = self._frames[-1][1] if self._frames else None
        if body is before or (len(body) >= LARGE_BYTES and body == before):
            body = before
        else:
            added_bytes += len(body)
        self._frames.append((head, body))
        self.size_bytes += added_bytes
        return added_bytes

    def take(self) -> list[bytes]:
        """Remove the first frames, and return their parts."""
        frames = self._frames
        parts = list[bytes]()
        taken_bytes = 0
        while frames and taken_bytes < TAKE_BYTES:
            head, body = frames.popleft()
            parts += head, body
            taken_bytes += len(head) + len(body)
            self.size_bytes -= _OBJECT_BYTES + len(head) + (0 if frames and frames[0][1] is body else len(body))
        return parts

    def clear(self) -> None:
        """Drop all frames."""
        self._frames.clear()
        self.size_bytes = 0
