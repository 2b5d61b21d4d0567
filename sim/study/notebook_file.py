"""Keeps the workers of a sweep from running the file that VS Code or `%run -i` has left in a notebook's `__file__`.

A spawned worker first runs the main module's file. A script guards its sweep against that, but a notebook does not.
"""

import sys
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from importlib.machinery import ModuleSpec
from pathlib import Path
from typing import Any


@contextmanager
def without_notebook_file() -> Iterator[None]:
    """Let the workers that start in this block ignore a notebook's `__file__`. Other threads can still read it."""
    main = vars(sys.modules["__main__"])
    if not _is_notebook_with_file(main):
        yield
        return
    main["__spec__"] = ModuleSpec("__main__", None)  # With this name, multiprocessing runs no file.
    try:
        yield
    finally:
        main["__spec__"] = None


def _is_notebook_with_file(main: dict[str, Any]) -> bool:
    """Return whether the globals `main` name a source file that no thread is running."""
    if not main.get("__file__") or main.get("__spec__") is not None:
        return False
    file = Path(main["__file__"])
    frames = (frame for top in sys._current_frames().values() for frame, _ in traceback.walk_stack(top))
    running = {Path(frame.f_code.co_filename).stem for frame in frames if frame.f_globals is main}
    return file.suffix != ".pyc" and file.stem not in running
