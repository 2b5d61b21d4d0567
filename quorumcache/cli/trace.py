"""Reads traces of cache requests in several public formats.

Each line has one request: a key alone, or columns that are separated by commas, semicolons, tabs, bars or spaces.
"""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import itertools
import lzma
import zlib
from collections.abc import Iterator, Sequence
from enum import Enum
from pathlib import Path
from typing import Final, NamedTuple, TextIO

from quorumcache.errors import Misuse
from quorumcache.wire.text_file import encoding_of, why_not_text

LINE_CHARS_MAX: Final = 4000
TRACE_LINES_MAX: Final = 50_000_000
TRACE_KEY_BYTES_MAX: Final = 1000
#: The size of a value if the trace does not have it.
VALUE_BYTES: Final = 128
#: The columns of a trace are recognised from this many lines.
SAMPLE_LINES: Final = 200


class Operation(Enum):
    """The kinds of requests in a trace."""

    GET = "get"
    SET = "set"
    DELETE = "delete"


class Request(NamedTuple):
    """One line of a trace."""

    key: str
    size_bytes: int = VALUE_BYTES
    operation: Operation = Operation.GET


#: The commands of memcached, which Twitter's traces name, and of Redis.
_OPERATIONS: Final = {
    **dict.fromkeys(("get", "gets", "read", "mget"), Operation.GET),
    **dict.fromkeys(
        ("set", "add", "replace", "cas", "append", "prepend", "incr", "decr", "write", "put", "setex"), Operation.SET
    ),
    **dict.fromkeys(("delete", "del", "unlink", "remove"), Operation.DELETE),
}

#: Column names that files use in their header line -> the column's meaning here; "-" is a column that is not needed.
_COLUMN_NAMES: Final = {
    **dict.fromkeys(
        ("key", "object", "object id", "obj id", "obj", "id", "oid", "url", "path", "anonymized key"), "key"
    ),
    **dict.fromkeys(("size", "bytes", "object size", "obj size", "value size", "response size", "length"), "size"),
    **dict.fromkeys(("operation", "op", "command", "cmd", "method"), "operation"),
    **dict.fromkeys(("time", "timestamp", "ts", "date", "key size", "client", "client id", "ttl", "-"), "-"),
}

#: In the order in which they are tried.
_SEPARATORS: Final = {"\t": "tabs", ",": "commas", ";": "semicolons", "|": "bars", " ": "spaces"}
_TWITTER: Final = ("-", "key", "-", "size", "-", "operation", "-")
_TIME_KEY_SIZE: Final = ("-", "key", "size")
_COLUMNS_HINT: Final = (
    "If the columns are not recognised, name them, as in --columns time,key,size, with - for each other column. If "
    "each whole line is a key: --columns key"
)


class _Layout(NamedTuple):
    """Says how to split a line into columns. `separator` is empty if each whole line is a key."""

    separator: str
    columns: tuple[str, ...]
    has_header: bool = False


def read_trace(path: Path, limit: int = 0, columns: str = "") -> list[Request]:
    """Return the requests of a trace file, the first `limit` of them unless that is 0.

    `columns` names the columns, with commas between them; without it they are recognised. Raises Misuse, with the line
    if there is one, for a file that cannot be read or whose columns are not clear.
    """
    requests: list[Request] = []
    keys: dict[str, str] = {}
    try:
        with path.open("rb") as file, _text_in(file, path) as text:
            lines = _lines(text, path)
            sample = list(itertools.islice(lines, SAMPLE_LINES))
            if not sample:
                raise Misuse(f"the trace {path} is empty")
            layout = _named(columns, sample) if columns else _recognised(path, sample)
            for number, line in itertools.chain(sample[layout.has_header :], lines):
                request = _request(path, number, line, layout)
                requests.append(request._replace(key=keys.setdefault(request.key, request.key)))
                if len(requests) == limit:
                    break
    except (OSError, EOFError, lzma.LZMAError, zlib.error) as fault:
        raise Misuse(f"the trace {path} cannot be read: {fault}") from None
    if not requests:
        raise Misuse(f"the trace {path} has a header line and no requests")
    return requests


def _text_in(file: io.BufferedReader, path: Path) -> TextIO:
    """Return the text of a trace. Its first bytes show how it is compressed and encoded."""
    magic = file.peek(8)[:8]
    content: io.BufferedReader | lzma.LZMAFile | gzip.GzipFile | bz2.BZ2File = file
    if magic.startswith(b"\x28\xb5\x2f\xfd"):
        raise Misuse(
            f"the trace {path} is compressed with zstd. Decompress it on the way: "
            "zstd -dc FILE | quorumcache replay /dev/stdin"
        )
    if magic.startswith(b"\xfd7zXZ\0"):
        content = lzma.LZMAFile(file)  # noqa: SIM115 - the text file around it closes it
    elif magic.startswith(b"\x1f\x8b"):
        content = gzip.GzipFile(fileobj=file)
    elif magic.startswith(b"BZh"):
        content = bz2.BZ2File(file)
    return io.TextIOWrapper(content, encoding=encoding_of(content.peek(64)[:64]))


def _lines(file: TextIO, path: Path) -> Iterator[tuple[int, str]]:
    """Yield each line that is not empty, with its number.

    Raises Misuse for a line that is too long, so that a file without line ends does not fill the memory.
    """
    number = 0
    while True:
        number += 1
        try:
            line = file.readline(LINE_CHARS_MAX)
        except UnicodeDecodeError:
            # The decoder reads ahead: the fault is in this line or a little further on.
            raise Misuse(f"the trace {path} cannot be read: {why_not_text(file.encoding, number)}") from None
        if not line:
            return
        if len(line) == LINE_CHARS_MAX:
            raise Misuse(f"{path}, line {number}: more than {LINE_CHARS_MAX} characters; is this a trace?")
        if "\0" in line:
            raise Misuse(f"{path}, line {number}: zero bytes, so this is not text")
        if number > TRACE_LINES_MAX:
            raise Misuse(f"{path} has more than {TRACE_LINES_MAX:,} lines: name a --limit")
        line = line.strip()
        if number == 1 and line in ("sep=,", "sep=;"):
            continue  # This line only tells Excel the separator.
        if line.strip(",; \t"):  # Spreadsheets save empty rows as separators alone.
            yield number, line


def _parts(line: str, separator: str) -> list[str]:
    if separator == " ":
        return line.split()
    line = line.rstrip(separator)
    if '"' in line:
        return [part.strip() for part in next(csv.reader([line], delimiter=separator, skipinitialspace=True))]
    return [part.strip() for part in line.split(separator)]


def _named(columns: str, sample: Sequence[tuple[int, str]]) -> _Layout:
    """Return the layout for the columns that the user named.

    Its separator is the one that splits the most lines into this number of columns.
    """
    names = [name.strip().lower().replace("_", " ") for name in columns.split(",")]
    unknown = [name for name in names if name not in _COLUMN_NAMES]
    if unknown:
        raise Misuse(f"--columns: {unknown[0][:40]!r} is not one of time, key, size, operation, and - for any other")
    known = tuple(_COLUMN_NAMES[name] for name in names)
    if known.count("key") != 1 or known.count("size") > 1 or known.count("operation") > 1:
        raise Misuse("--columns names the key once, and size and operation at most once")
    if len(known) == 1:
        return _Layout("", known)
    fits = {
        separator: sum(len(_parts(line, separator)) == len(known) for _, line in sample) for separator in _SEPARATORS
    }
    separator = max(fits, key=lambda each: fits[each])
    first = _parts(sample[0][1], separator)
    return _Layout(separator, known, _is_header(first))


def _is_header(parts: Sequence[str]) -> bool:
    """Return whether these are names of columns. A single word is not: it is a key that looks like a column's name."""
    return len(parts) > 1 and "key" in _meanings(parts) and all(not part.isdigit() for part in parts)


def _meanings(parts: Sequence[str]) -> tuple[str, ...]:
    return tuple(_COLUMN_NAMES.get(part.lower().replace("_", " "), "-") for part in parts)


def _recognised(path: Path, sample: Sequence[tuple[int, str]]) -> _Layout:
    """Return the layout of a trace whose columns nobody named. Raises Misuse if the columns are not clear."""
    for separator in _SEPARATORS:
        rows = [_parts(line, separator) for _, line in sample]
        if len(rows[0]) > 1 and _is_header(rows[0]) and _meanings(rows[0]).count("key") == 1:
            return _Layout(separator, _meanings(rows[0]), has_header=True)
        # A majority of the lines decides the layout, so that a later error can name the line that differs.
        if 2 * sum(map(_is_of_twitter, rows)) > len(rows):
            return _Layout(separator, _TWITTER)
        if 2 * sum(map(_is_time_key_size, rows)) > len(rows):
            return _Layout(separator, _TIME_KEY_SIZE)
    for (number, line), separator in itertools.product(sample, _SEPARATORS):
        # A bar alone is no sign of columns, because many keys contain one.
        if separator != "|" and (count := len(_parts(line, separator))) > 1:
            raise Misuse(
                f"{path}, line {number}: {count} parts with {_SEPARATORS[separator]} between them, which can be "
                f"columns or one key. {_COLUMNS_HINT}"
            )
    return _Layout("", ("key",))


def _is_time_key_size(row: Sequence[str]) -> bool:
    """Return whether a line has three columns, of which the first can be a time and the second a key."""
    return len(row) == 3 and row[0][:1].isdigit() and row[1].lower() not in _OPERATIONS


def _is_of_twitter(row: Sequence[str]) -> bool:
    """Return whether a line has the format of Twitter's cache traces (github.com/twitter/cache-trace).

    Its columns are the time, the key, its size, the value's size, the client, the operation and the time to live.
    """
    return len(row) >= 7 and row[-2].lower() in _OPERATIONS


def _request(path: Path, number: int, line: str, layout: _Layout) -> Request:
    if not layout.separator:
        parts = [line]
    else:
        parts = _parts(line, layout.separator)
        if layout.columns == _TWITTER and len(parts) > 7:
            parts[1:-5] = [layout.separator.join(parts[1:-5])]  # These keys may contain commas, which nothing escapes.
    if len(parts) != len(layout.columns):
        raise Misuse(
            f"{path}, line {number}: {len(parts)} column{'s' * (len(parts) != 1)}, but the trace has "
            f"{len(layout.columns)}. Correct the line. {_COLUMNS_HINT}"
        )
    key, size, operation = "", VALUE_BYTES, Operation.GET
    for name, part in zip(layout.columns, parts, strict=True):
        if name == "key":
            key = part
        elif name == "size":
            size = _size(path, number, part)
        elif name == "operation":
            try:
                operation = _OPERATIONS[part.lower()]
            except KeyError:
                raise Misuse(f"{path}, line {number}: {part[:40]!r} is not an operation that can be replayed") from None
    if not 0 < len(key.encode("utf-8", "surrogatepass")) <= TRACE_KEY_BYTES_MAX:
        raise Misuse(f"{path}, line {number}: a key has 1 to {TRACE_KEY_BYTES_MAX} bytes")
    return Request(key, size, operation)


def _size(path: Path, number: int, text: str) -> int:
    """Return a size in bytes. Some programs save whole numbers as `1045.0` if a column has gaps."""
    whole, dot, fraction = text.partition(".")
    if not (whole.isascii() and whole.isdigit() and len(whole) < 19) or (dot and fraction.strip("0")):
        raise Misuse(f"{path}, line {number}: {text[:40]!r} is not a size in bytes. {_COLUMNS_HINT}")
    return int(whole)
