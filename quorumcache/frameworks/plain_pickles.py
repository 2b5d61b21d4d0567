"""Reads a stranger's pickle, if it has only plain data: None, numbers, text, bytes, tuples, lists, dicts and sets.

Such a pickle runs no code. The limits keep it from taking much time, memory or stack, also when the program later
compares or prints its value.
"""

import pickle
import pickletools
from itertools import islice, pairwise
from typing import Any, Final

#: This bounds the depth of tuples, and the work that colliding hashes can cause.
STEPS_MAX: Final = 10_000
#: The most characters and bytes that a value gains because it has one text in several places.
REPEATED_CHARS_MAX: Final = 1 << 20
#: Larger integers can all have one hash.
INTEGER_BITS_MAX: Final = 64

_TEXTS: Final = frozenset({"SHORT_BINUNICODE", "BINUNICODE", "SHORT_BINBYTES", "BINBYTES"})
_REFERENCES: Final = frozenset({"BINGET", "LONG_BINGET"})
_OTHERS: Final = frozenset(
    {
        *("PROTO", "STOP", "MARK", "MEMOIZE", "NONE", "NEWTRUE", "NEWFALSE"),
        *("BININT", "BININT1", "BININT2", "LONG1", "BINFLOAT"),
        *("EMPTY_TUPLE", "TUPLE", "TUPLE1", "TUPLE2", "TUPLE3", "EMPTY_LIST", "APPEND", "APPENDS"),
        *("EMPTY_DICT", "SETITEM", "SETITEMS", "EMPTY_SET", "ADDITEMS", "FROZENSET"),
    }
)


class NotPlain(ValueError):
    """A pickle has other objects than plain data, or is beyond the limits."""


def load_plain(data: bytes) -> Any:
    """Return the value in a pickle. Raises NotPlain, and the errors of `pickle` for bytes that are no pickle."""
    return pickle.loads(b"".join(_checked_steps(data)))


def _checked_steps(data: bytes) -> list[bytes]:
    """Return the bytes of each step. Frames are left out, because they could make the unpickler read other steps."""
    steps: list[Any] = list(islice(pickletools.genops(data), STEPS_MAX))
    if steps[-1][0].name != "STOP":
        raise NotPlain("too many steps")
    checked = []
    #: For each object that a later step may refer to: its length if it is a text. Containers could nest themselves.
    lengths: dict[int, int | None] = {}
    last_length = None
    repeated_count = 0
    for (opcode, argument, start), (_, _, end) in pairwise(steps):
        name = opcode.name
        if name == "FRAME":
            continue
        if name == "MEMOIZE":
            lengths[len(lengths)] = last_length
        elif name in _REFERENCES:
            if (length := lengths.get(argument)) is None:
                raise NotPlain("one container in several places")
            repeated_count += length
        elif name == "LONG1" and argument.bit_length() > INTEGER_BITS_MAX:
            raise NotPlain("too large an integer")
        elif name not in _TEXTS and name not in _OTHERS:
            raise NotPlain("an object")
        last_length = len(argument) if name in _TEXTS else None
        checked.append(data[start:end])
    if repeated_count > REPEATED_CHARS_MAX:
        raise NotPlain("too much repeated text")
    return [*checked, pickle.STOP]
