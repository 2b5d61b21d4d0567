"""The deprecated argument `strict` of the reads of counters, sets, maps and siblings."""

import functools
import warnings
from collections.abc import Callable, Coroutine
from typing import Any


def always_strict[**P, R](read: Callable[P, Coroutine[Any, Any, R]]) -> Callable[P, Coroutine[Any, Any, R]]:
    """Return a read that warns a caller who asks for `strict=False`."""

    @functools.wraps(read)
    async def warning(*args: P.args, **kwargs: P.kwargs) -> R:
        if not kwargs.get("strict", True):
            text = "strict is deprecated here, because this read is always strict: leave it out"
            warnings.warn(text, DeprecationWarning, stacklevel=2)
        return await read(*args, **kwargs)

    return warning
