"""When a client pings a node, when it replaces a silent session, and when it dials again. No clock and no IO.

After a network cut, TCP resends at ever longer intervals, so an old session may stay silent for minutes although the
network works. A new connection works at once. So a driver follows these rules:

1. It calls `Liveness.look` every `LOOK_EVERY_S` while a session is open. It may skip looks for `quiet_s`.
2. While the session `is_stalled`, it dials a second one, and keeps the first. A busy node answers on the first session
   before it completes a handshake, so it keeps that session and gets no request twice.
3. If the second session opens while the first is still stalled, it resets the first and sends its requests again.
4. While it dials, it starts an attempt every `dial_every_s`, and gives each `CONNECT_S_MAX`. The first to open is used.
   An attempt from the time of the cut may hang for long, and a slow handshake must still be able to finish. If
   `DIALS_MAX` run, the second oldest makes room.
5. After an attempt that failed before that limit, or after the end of a session, it pauses as `Redial` says.
6. A ping waits behind a long message. So its receiver sends signs of life unasked (transfers.py, backlog.py).
7. If a long message has kept all replies away for op_time, and a request is no longer wanted, it ends the session.
   Nothing else takes those bytes off the link.
"""

from typing import Final

from quorumcache.net import pings

LOOK_EVERY_S: Final = 0.25
#: A node that owes an answer gets a ping after this many looks without a byte from it. A pong ends the silence.
PING_LOOKS: Final = 2
#: After this many such looks the session is stalled.
STALLED_LOOKS: Final = 4
#: After so many more, the node hangs. Behind a slow link, it would have sent a sign of life or opened a second session.
HUNG_LOOKS: Final = 4
#: A ping waits behind requests on a slow network. So each `BYTES_PER_LOOK` of them add a look, up to `SLOW_LOOKS_MAX`.
BYTES_PER_LOOK: Final = 64 << 10
SLOW_LOOKS_MAX: Final = 8

#: The time between attempts that get no answer, after a session has fallen silent.
DIAL_EVERY_S: Final = 0.8
#: The same without such a sign of a network cut. A crowd may be connecting, and further attempts would slow it down.
PATIENT_DIAL_EVERY_S: Final = 4.0
DIALS_MAX: Final = 3
CONNECT_S_MAX: Final = 5.0
RETRY_S_MIN: Final = 0.1
RETRY_S_MAX: Final = 5.0
#: While no node runs at the address, the pause between attempts doubles from `ABSENT_S` to `ABSENT_S_MAX`.
ABSENT_S: Final = 0.12
ABSENT_S_MAX: Final = 1.0
#: The longest such pause while calls need the node. Even with jitter, that is less than three attempts a second.
NEEDED_S_MAX: Final = 0.45
#: If a session ends sooner than this, the pause before the next one doubles.
SESSION_S_MIN: Final = 1.0


class Liveness:
    """Judges the silence of one node, over all its sessions.

    It counts looks and not seconds, so that a pause of this process is not blamed on the node.
    """

    def __init__(self) -> None:
        #: True while the driver should dial a second session.
        self.is_stalled = False
        #: True if the stall has lasted for `HUNG_LOOKS`.
        self.is_hung = False
        #: True if the driver should end the session, even without a second one.
        self.is_dead = False
        self._allowed_looks = STALLED_LOOKS
        self._heard = self._asked_at_ping = -1
        self._idle_looks = self._owing_looks = 0
        self._is_pinged = False

    @property
    def dial_every_s(self) -> float:
        """How long an attempt to connect may get no answer before the driver starts another."""
        return DIAL_EVERY_S if self.is_stalled or self.is_dead else PATIENT_DIAL_EVERY_S

    def look(self, *, heard: int, asked: int, unanswered_bytes: int) -> bool:
        """Update `is_stalled`, `is_hung` and `is_dead`, and return whether to send a ping.

        `heard` grows with every byte from the node, also within a message. `asked` grows with every request for the
        node, also with one that is repeated or has to wait. `unanswered_bytes` is the size of the requests that were
        sent and not answered.
        """
        if heard != self._heard:
            self._heard = heard
            self._end_silence()
            self._allowed_looks = max(STALLED_LOOKS, self._allowed_looks - 1)
            return False
        self._idle_looks += 1
        # A node may hold a request, as it does for a watch. One pong is enough for all requests before the ping.
        if self._is_pinged or self._owing_looks or (unanswered_bytes and asked != self._asked_at_ping):
            self._owing_looks += 1
        slow_looks = min(unanswered_bytes // BYTES_PER_LOOK, SLOW_LOOKS_MAX)
        self.is_stalled = self._owing_looks >= self._allowed_looks + slow_looks
        self.is_hung = self._owing_looks >= self._allowed_looks + slow_looks + HUNG_LOOKS
        self.is_dead = self._owing_looks * LOOK_EVERY_S >= pings.PONG_S_MAX
        if self._is_pinged or (self._owing_looks < PING_LOOKS and self._idle_looks * LOOK_EVERY_S < pings.IDLE_S):
            return False
        self._is_pinged = True
        self._asked_at_ping = asked
        return True

    def quiet_s(self, *, unanswered_bytes: int) -> float:
        """Return for how long looks would find nothing, unless a byte is sent or heard. After that, call `slept`."""
        is_idle = self._idle_looks and not (unanswered_bytes or self._is_pinged or self._owing_looks)
        return max(0, pings.IDLE_S - (self._idle_looks + 1) * LOOK_EVERY_S) if is_idle else 0

    def slept(self, quiet_s: float) -> None:
        """Count the looks that the driver has skipped."""
        self._idle_looks += round(quiet_s / LOOK_EVERY_S)

    def opened(self, *, is_doubtful: bool) -> None:
        """Note that a session has opened.

        `is_doubtful`: it replaces a stalled one, and the first attempt opened it. So the network may have worked all
        the time, and the node or the network may be slow. The next session gets twice the time, or it might never
        finish.
        """
        if is_doubtful:
            self._allowed_looks = min(2 * self._allowed_looks, int(pings.PONG_S_MAX / LOOK_EVERY_S))
        self._asked_at_ping = -1
        self._end_silence()

    def _end_silence(self) -> None:
        self._idle_looks = self._owing_looks = 0
        self._is_pinged = self.is_stalled = self.is_hung = self.is_dead = False


class Redial:
    """The pauses between attempts to connect to one node. Times are of any clock that never runs backwards.

    The driver multiplies each pause by a random factor from 0.75 to 1, so that the clients of a restarted node do not
    all return at the same moment.
    """

    def __init__(self) -> None:
        self._delay_s = RETRY_S_MIN
        self._absent_s = ABSENT_S

    def after_absence(self, *, was_needed: bool) -> tuple[float, float]:
        """Return the pause after an attempt that found no node: if the node is needed, and if it is not.

        A node that was not needed in the last pause is tried as soon as it is. It may be back already.
        """
        pause_s, self._absent_s, self._delay_s = self._absent_s, min(2 * self._absent_s, ABSENT_S_MAX), RETRY_S_MIN
        return min(pause_s, NEEDED_S_MAX) if was_needed else 0, pause_s

    def after_refusal(self) -> float:
        """Return the pause after an attempt that was answered, and gave no session."""
        pause_s, self._delay_s = self._delay_s, min(2 * self._delay_s, RETRY_S_MAX)
        return pause_s

    def after_session(self, began_s: float, now_s: float) -> float:
        """Return the pause after a session that has ended without a second one."""
        if now_s - began_s > SESSION_S_MIN:
            self._delay_s = RETRY_S_MIN
            self._absent_s = ABSENT_S
        return self.after_refusal()
