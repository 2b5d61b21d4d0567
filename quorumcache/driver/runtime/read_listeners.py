"""Lets the watches of a client hear of its reads, so that they notice a result that is older than an event."""

from collections.abc import Iterable
from typing import Protocol
from weakref import ref

from quorumcache.core.client.outcome import Found, Missed, Outcome
from quorumcache.driver.runtime.requests import ReadCopy, ReadEntry, ReadSlot, Request

ReadResult = Found | Missed


class ReadListener(Protocol):
    """Hears of reads."""

    def hear(self, slot: bytes, result: ReadResult, began_us: int) -> None:
        """Take the result of a read that began at `began_us`. Any thread may call this."""


class ReadListeners:
    """The listeners of one connection. A dropped listener hears nothing."""

    def __init__(self) -> None:
        #: Other threads read this tuple, so it is replaced, and never changed.
        self.present: tuple[ref[ReadListener], ...] = ()

    def add(self, listener: ReadListener) -> None:
        """Tell `listener` of all further reads."""
        self.remove(listener)
        self.present += (ref(listener),)

    def remove(self, listener: ReadListener) -> None:
        """Tell `listener` of no further read."""
        self.present = tuple(each for each in self.present if each() not in (None, listener))

    def tell(self, slot: bytes, result: Outcome, began_us: int) -> None:
        """Tell the result of a read of `slot`, unless the read has failed."""
        if isinstance(result, ReadResult):
            for each in self.present:
                if (listener := each()) is not None:
                    listener.hear(slot, result, began_us)

    def tell_all(self, requests: Iterable[Request], outcomes: Iterable[Outcome], began_us: int) -> None:
        """Tell the outcomes of the reads among `requests`."""
        for request, outcome in zip(requests, outcomes, strict=True):
            if isinstance(request, ReadEntry | ReadSlot):
                self.tell(request.slot, outcome, began_us)
            elif isinstance(request, ReadCopy):
                self.tell(request.copy.slot, outcome, began_us)
