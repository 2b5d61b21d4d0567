"""Keeps a thread from counting as part of the loader in which it was begun.

With `thread_inherit_context=1`, a thread keeps its creator's context variables for life. A pool's thread then works for
other callers, who would be taken for that loader.
"""

import sys
import threading
from contextvars import ContextVar
from typing import Any


def drop_inherited(variable: ContextVar[tuple[Any, ...]]) -> None:
    """Empty `variable` if the thread has inherited its value. A context that a caller has passed on stays as it is."""
    if sys.flags.thread_inherit_context and variable.get():
        own = getattr(threading.current_thread(), "_context", None)  # Python has no public way to this context.
        if own is not None and own.get(variable):
            token = variable.set(())
            if own.get(variable):  # Another context is running.
                variable.reset(token)
