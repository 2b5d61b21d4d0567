"""Decides when a write of siblings also merges earlier values, and which ones.

Writers do not coordinate. Each looks at the key by chance, so that few of them merge at the same moment. Small values
are merged without the large ones, so the cost of a write follows its own size and not that of the whole value.
"""

from bisect import bisect_right
from collections.abc import Container, Iterable, Mapping
from typing import Final

from quorumcache.core.model import header_time, header_writer
from quorumcache.core.types.base import KEY_SIZE_MAX
from quorumcache.core.types.siblings import SIBLINGS_MAX, SIBLINGS_OF_WRITER_MAX, author_of, join

#: A key is crowded at a quarter of its limits.
CROWDED_COUNT: Final = SIBLINGS_OF_WRITER_MAX // 4
CROWDED_BYTES: Final = KEY_SIZE_MAX // 4
#: On average, a write looks at the key after this many writes, or after this many bytes.
_LOOK_COUNT: Final = 8
_LOOK_BYTES: Final = 1 << 20
#: Values are small, middling or large. A class is merged if it has `_CLASS_COUNT` values, and the small one always.
SMALL_BYTES_MAX: Final = 4 << 10
_CLASS_ENDS: Final = (SMALL_BYTES_MAX, 64 << 10)
_CLASS_COUNT: Final = 4
#: After this many refusals, a write has tried to make room among the values of its own writer.
_OWN_TRIES: Final = 4


def chance_to_look(size_bytes: int, refusals: int) -> float:
    """Return the chance that a write looks at its key. It doubles whenever the full key refuses the write."""
    return max(1 / _LOOK_COUNT, size_bytes / _LOOK_BYTES) * (1 << refusals)


def mergeable(values: Mapping[bytes, bytes], writer: bytes, refusals: int) -> set[bytes]:
    """Return the headers in `values`, which has all siblings of a key, that a write of `writer` may merge.

    A revocation drops a merged value as a whole. So a write takes other writers' values only if they keep it out.
    """
    others = {raw: len(value) for raw, value in values.items() if header_writer(raw) != writer}
    do_others_fill_key = 2 * len(others) >= SIBLINGS_MAX or 2 * sum(others.values()) >= KEY_SIZE_MAX
    return set(values) if do_others_fill_key and refusals >= _OWN_TRIES else values.keys() - others


def worth_merging(sizes: Mapping[bytes, int], allowed: Container[bytes]) -> set[bytes]:
    """Return the `allowed` headers to merge, or none unless the key is crowded.

    `sizes` has each visible sibling's bytes.
    """
    if len(sizes) < CROWDED_COUNT and sum(sizes.values()) < CROWDED_BYTES:
        return set()
    classes: dict[int, list[bytes]] = {}
    for raw, size_bytes in sizes.items():
        if raw in allowed:
            classes.setdefault(bisect_right(_CLASS_ENDS, size_bytes), []).append(raw)
    chosen = [raw for rank, each in classes.items() if not rank or len(each) >= _CLASS_COUNT for raw in each]
    return with_earlier(chosen, sizes)


def with_earlier(chosen: Iterable[bytes], headers: Iterable[bytes]) -> set[bytes]:
    """Return the `headers` that a context of `chosen` covers: those, and all earlier ones of their client objects."""
    latest = join({author_of(raw): header_time(raw)} for raw in chosen)
    return {raw for raw in headers if header_time(raw) <= latest.get(author_of(raw), 0)}
