"""Shows what an error tracker records of an error."""

import traceback
from collections.abc import Callable

import pytest

from quorumcache.errors import KeyFileError


def told(call: Callable[[], object]) -> str:
    """Return the traceback of the KeyFileError that `call` raises, with the local variables of each frame.

    The errors that led to it are included. The frame of this function is left out, because it holds the caller's
    variables.
    """
    with pytest.raises(KeyFileError) as caught:
        call()
    assert caught.tb.tb_next is not None
    seen = traceback.TracebackException(
        caught.type, caught.value, caught.tb.tb_next.tb_next, capture_locals=True, compact=False
    )
    text = "".join(seen.format())
    while seen.__context__ is not None:
        seen = seen.__context__
        text += "".join(seen.format())
    return text
