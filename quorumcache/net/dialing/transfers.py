"""Follows the long messages between a client and one node (liveness.py, rules 6 and 7)."""

import math
import time
from typing import Final

from quorumcache.net.dialing.liveness import BYTES_PER_LOOK, LOOK_EVERY_S

#: Requests of fewer bytes explain no stall, even at 1 Mbit/s.
FEW_BYTES: Final = 16 << 10
#: A node gets a ping after so many looks that found a part of a reply. It ends a session after 30 s of silence.
RECEIVING_LOOKS: Final = 60
#: A message is slow if so many looks have found it. That is remembered for `SLOW_S`, also into the next session.
SLOW_LOOKS: Final = 2
SLOW_S: Final = 2.0


class Transfers:
    """The driver keeps `is_amid_reply` up to date, and calls `look` together with `Liveness.look`."""

    def __init__(self) -> None:
        #: Whether bytes have arrived since the last whole message.
        self.is_amid_reply = False
        self._receiving_looks = 0
        # Since the last reply: the looks that found any transfer, and those that found a long one.
        self._busy_looks = self._blocked_looks = 0
        self._slow_upload_s = self._slow_download_s = -math.inf

    @property
    def blocked_s(self) -> float:
        """For how long a long message, in either direction, has kept all replies away."""
        return self._blocked_looks * LOOK_EVERY_S

    @property
    def is_upload_slow(self) -> bool:
        """Whether large requests have just gone without any reply for a while."""
        return time.monotonic() < self._slow_upload_s + SLOW_S

    @property
    def is_download_slow(self) -> bool:
        """Whether a reply has just been arriving for a while."""
        return time.monotonic() < self._slow_download_s + SLOW_S

    def unblock(self) -> None:
        """Note that a reply has arrived, or that a session has opened."""
        self._busy_looks = self._blocked_looks = 0

    def look(self, *, has_heard: bool, unanswered_bytes: int) -> bool:
        """Return whether the node needs a sign of life. `has_heard` says whether bytes came since the last look."""
        is_sending = unanswered_bytes >= FEW_BYTES
        self._busy_looks += self.is_amid_reply or is_sending
        self._blocked_looks += self.is_amid_reply or unanswered_bytes >= BYTES_PER_LOOK
        if self._busy_looks >= SLOW_LOOKS:
            if self.is_amid_reply and has_heard:
                self._slow_download_s = time.monotonic()
            if is_sending:
                self._slow_upload_s = time.monotonic()
        self._receiving_looks += self.is_amid_reply
        return self.is_amid_reply and self._receiving_looks % RECEIVING_LOOKS == 0
