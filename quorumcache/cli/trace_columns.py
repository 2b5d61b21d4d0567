"""Tells what the columns of a trace mean from their names, and reads sizes as spreadsheets write them."""

from __future__ import annotations

import re
from collections.abc import Sequence
from decimal import Decimal
from typing import Final

#: These name the key only if no column has a name from `_MEANINGS`. An id is often just the number of the line.
_WEAK_KEYS: Final = ("id", "url", "uri", "path", "object", "obj", "item", "resource")
#: The meaning of each name: "key", "size", "operation", or "-" for a column that is not needed.
_MEANINGS: Final = {
    **dict.fromkeys(
        ("key", "cache key", "key name", "key id", "key hash", "anonymized key", "object id", "obj id", "oid"),
        "key",
    ),
    **dict.fromkeys(
        (
            *("size", "bytes", "length", "content length", "value length", "value len", "value bytes"),
            *("object size", "obj size", "value size", "response size", "item size"),
        ),
        "size",
    ),
    **dict.fromkeys(
        ("operation", "op", "command", "cmd", "method", "action", "op type", "operation type"), "operation"
    ),
    **dict.fromkeys(
        ("", "time", "timestamp", "ts", "date", "key size", "key length", "key len", "client", "client id", "ttl"),
        "-",
    ),
}
_IN_BYTES: Final = re.compile(r"(?<=.) (in )?(bytes?|b)$")
_LIKE_A_SIZE: Final = re.compile(r"size|bytes|length|\blen\b|\b[kmg]i?b\b")

_PLAIN_SIZE: Final = re.compile(r"(\d{1,18})([.,]0*)?", re.ASCII)
_GROUPED_SIZE: Final = re.compile(
    r"([1-9]\d{0,2}([.,' _\u00a0\u202f\u2019])\d{3}(?:\2\d{3}){0,4})((?!\2)[.,]0+)?", re.ASCII
)
_EXPONENT_SIZE: Final = re.compile(r"\d{1,3}([.,]\d{1,18})?[eE]\+?[01]?\d", re.ASCII)
_UNCLEAR_SIZE: Final = re.compile(r"[1-9]\d{0,2}(\.\d{3}|,000)", re.ASCII)


class Unclear(Exception):
    """The text can be read in several ways, or in none. The message says why."""


def meaning_of(name: str) -> str | None:
    """Return the meaning of a column with this name, or None if the name is not known."""
    words = _words(name)
    if words in _WEAK_KEYS:
        return "key"
    return _MEANINGS.get(words) or _MEANINGS.get(_IN_BYTES.sub("", words))


def meanings_of(names: Sequence[str]) -> tuple[str, ...]:
    """Return the meanings of the columns of a header line. Raises Unclear."""
    meanings = [meaning_of(name) for name in names]
    is_weak = [_words(name) in _WEAK_KEYS for name in names]
    if meanings.count("key") > sum(is_weak):
        meanings = ["-" if weak else meaning for meaning, weak in zip(meanings, is_weak, strict=True)]
    for wanted in ("key", "size", "operation"):
        alike = [repr(name[:40]) for name, meaning in zip(names, meanings, strict=True) if meaning == wanted]
        if len(alike) > 1:
            raise Unclear(f"each of the columns {' and '.join(alike)} can be the {wanted}")
    if "size" not in meanings:
        for name, meaning in zip(names, meanings, strict=True):
            if meaning is None and _LIKE_A_SIZE.search(_words(name)):
                raise Unclear(f"the column {name[:40]!r} may be the size of the value, which has to be in bytes")
    return tuple(meaning or "-" for meaning in meanings)


def size_of(text: str) -> int:
    """Return a size in bytes, such as 1045, 1045.0, 1,045 or 1.045E+03. Raises Unclear."""
    if _UNCLEAR_SIZE.fullmatch(text):
        raise Unclear(f"{text!r} can be a number with decimals, or one with thousands. Write sizes as plain digits")
    if found := _PLAIN_SIZE.fullmatch(text):
        return int(found[1])
    if found := _GROUPED_SIZE.fullmatch(text):
        return int(found[1].replace(found[2], ""))
    if _EXPONENT_SIZE.fullmatch(text) and (number := Decimal(text.replace(",", "."))) == int(number):
        return int(number)
    raise Unclear(f"{text[:40]!r} is not a size in bytes")


def _words(name: str) -> str:
    """Return `name` as words in lower case: "size bytes" for both "Size (bytes)" and "sizeBytes"."""
    return " ".join(re.findall(r"[^\W_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()))
