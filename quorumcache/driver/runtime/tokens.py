"""A token takes the outcome of one request. An operation needs no task, because it has a token."""

from typing import Final, Protocol

from quorumcache.core.client.outcome import Decided, Found, Outcome, Written
from quorumcache.core.client.transaction.runner import Callback
from quorumcache.core.model import header_stamp


class Token(Protocol):
    """Takes the outcome of one operation: a future, or a part of a bulk call."""

    def done(self) -> bool:
        """Return whether the caller has stopped waiting."""

    def set_result(self, outcome: Outcome, /) -> None:
        """Take the outcome."""


class _Nobody:
    def done(self) -> bool:
        return True

    def set_result(self, outcome: Outcome, /) -> None:
        raise AssertionError("a notice has no outcome")


#: The token of a notice.
NOBODY: Final = _Nobody()


class AsWritten:
    """The token of a plain write in an exact namespace. It reports a successful compare-and-set as `Written`."""

    __slots__ = ("_token",)

    def __init__(self, token: Token) -> None:
        self._token = token

    def done(self) -> bool:
        return self._token.done()

    def note_queued(self, is_queued: bool) -> None:
        note_queued(self._token, is_queued)

    def set_result(self, outcome: Outcome, /) -> None:
        if isinstance(outcome, Decided):
            outcome = Written(header_stamp(outcome.header))
        self._token.set_result(outcome)


class OnlyHead:
    """The token of a read whose salted value is cut to `head_bytes` at once."""

    def __init__(self, token: Token, head_bytes: int) -> None:
        self._token = token
        self._head_bytes = head_bytes

    def done(self) -> bool:
        return self._token.done()

    def set_result(self, outcome: Outcome, /) -> None:
        if type(outcome) is Found:
            outcome = Found(outcome.header, outcome.salted[: self._head_bytes])
        self._token.set_result(outcome)


class Probe(OnlyHead):
    """The token of a question that no program has asked, such as whether nodes answer. The statistics leave it out."""


def tell(token: Token, outcome: Outcome) -> None:
    """Give `token` its outcome, unless its caller has left."""
    if not token.done():
        token.set_result(outcome)


def has_left(token: Token | Callback) -> bool:
    """Return whether the caller of a token has stopped waiting."""
    caller = token.caller if isinstance(token, Callback) else token
    return caller is not None and not isinstance(caller, Callback) and caller.done()


def note_queued(token: Token | Callback, is_queued: bool) -> None:
    """Do `Tickets.note_queued` for a token that has such a method."""
    caller = token.caller if isinstance(token, Callback) else token
    if (note := getattr(caller, "note_queued", None)) is not None:
        note(is_queued)
