"""The start of a process that runs seeds. It must not import the core, because `lines.start` has to come first."""

import gc
import signal

from tests.soak import lines


def start() -> None:
    """Measure lines, and leave Ctrl-C to the parent, which ends this process."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    gc.set_threshold(200_000)  # A run keeps most of its objects until it ends.
    lines.start()
