"""Tells the recorder of a test cluster which steps of the library belong to one read or write of its caller."""

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Final, Protocol
from weakref import WeakKeyDictionary

from quorumcache.core.client.outcome import Found, Outcome


class StepListener(Protocol):
    """Hears of the calls that take several steps."""

    def one_write(self, slots: Sequence[bytes]) -> AbstractContextManager[None]:
        """Return a block whose steps are one write of `slots`. The write goes by the first slot."""

    def note_whole(self, root: Found, outcome: Outcome) -> None:
        """Note that the read which has found the `root` of a large value ends only now, with `outcome`."""


#: By their `Operations`. The recorders of test clusters enter themselves here.
step_listeners: Final = WeakKeyDictionary[object, StepListener]()


def one_write(operations: object, slots: Sequence[bytes]) -> AbstractContextManager[None]:
    """Do `StepListener.one_write`, if `operations` have a listener and there are `slots`."""
    listener = step_listeners.get(operations)
    return listener.one_write(slots) if listener is not None and slots else nullcontext()


def note_whole(operations: object, root: Found, outcome: Outcome) -> None:
    """Do `StepListener.note_whole`, if `operations` have a listener."""
    if (listener := step_listeners.get(operations)) is not None:
        listener.note_whole(root, outcome)
