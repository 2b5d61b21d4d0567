"""The answers that wait for a worker's socket. Many readers of one large value share one copy of it."""

from collections import deque
from typing import Final

#: A frame of this size is large. `AnswerQueue.take` returns about `TAKE_BYTES` at a time.
LARGE_BYTES: Final = 8 << 10
TAKE_BYTES: Final = 1 << 20
#: Equal answers to two requests differ only in so many bytes at the start of their frames.
_OWN_BYTES: Final = 32
#: About the memory of the objects for one frame.
_OBJECT_BYTES: Final = 128


class AnswerQueue:
    """A queue of frames. `size_bytes` is their memory."""

    def __init__(self) -> None:
        #: The two parts of each frame. A large frame shares its second part with an equal one before it.
        self._frames: deque[tuple[bytes, bytes]] = deque()
        self.size_bytes = 0

    def __bool__(self) -> bool:
        return bool(self._frames)

    def add(self, frame: bytes) -> int:
        """Queue `frame`, and return by how much `size_bytes` has grown."""
        own = frame
        rest = b""
        added_bytes = len(frame)
        if len(frame) >= LARGE_BYTES:
            own = frame[:_OWN_BYTES]
            before = self._frames[-1][1] if self._frames else b""
            if len(before) == len(frame) - _OWN_BYTES and frame.endswith(before):
                rest = before
                added_bytes = _OWN_BYTES
            else:
                rest = frame[_OWN_BYTES:]
        self._frames.append((own, rest))
        self.size_bytes += added_bytes + _OBJECT_BYTES
        return added_bytes + _OBJECT_BYTES

    def take(self) -> list[bytes]:
        """Remove the first frames, and return their parts."""
        frames = self._frames
        parts = list[bytes]()
        taken_bytes = 0
        while frames and taken_bytes < TAKE_BYTES:
            own, rest = frames.popleft()
            parts += own, rest
            taken_bytes += len(own) + len(rest)
            self.size_bytes -= _OBJECT_BYTES + len(own) + (0 if frames and frames[0][1] is rest else len(rest))
        return parts

    def clear(self) -> None:
        """Drop all frames."""
        self._frames.clear()
        self.size_bytes = 0
