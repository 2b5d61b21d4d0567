"""Copies Arrow's arrays into fresh buffers, so that their bytes depend only on their values.

A slice shares the buffers of its parent, a view or a dictionary keeps all its text, and a missing cell keeps the value
that it once had. Arrow's writer would store these bytes too.
"""

from collections.abc import Callable
from typing import Any

from quorumcache.driver.values.arrays import check_content_size


class Copier:
    """Copies the columns of one table. `check_size` gets the size of the copies before they grow to it.

    With `keeps_categories`, a dictionary keeps its order and its unused entries, as the categories of pandas must.
    """

    def __init__(self, *, keeps_categories: bool, check_size: Callable[[int], None] = check_content_size) -> None:
        self._check_size = check_size
        self._keeps_categories = keeps_categories
        self._size = 0

    def copy_of_column(self, column: Any) -> Any:
        """Return one array for the chunks of `column`. Their dictionaries have to be unified."""
        import pyarrow

        self._check_size(self._size + sum(map(_least_size, column.chunks)))
        if column.num_chunks == 1:
            return self._copy(column.chunk(0))
        return self._copy(pyarrow.concat_arrays(column.chunks) if column.num_chunks else pyarrow.nulls(0, column.type))

    def _copy(self, array: Any) -> Any:
        import pyarrow
        from pyarrow import types

        kind = array.type
        if isinstance(kind, pyarrow.BaseExtensionType):
            return pyarrow.ExtensionArray.from_storage(kind, self._copy(array.storage))
        if types.is_null(kind):
            return pyarrow.nulls(len(array))
        if types.is_dictionary(kind):
            return self._copy_dictionary(array)
        if types.is_run_end_encoded(kind):
            return self._copy_runs(array)
        if types.is_union(kind):
            return self._copy_union(array)
        if types.is_struct(kind):
            children = list(map(self._copy, array.flatten()))  # That also hides the fields of missing rows.
            return pyarrow.Array.from_buffers(kind, len(array), [_validity(array)], children=children)
        if types.is_nested(kind):
            return self._copy_lists(array)
        if types.is_string_view(kind) or types.is_binary_view(kind):
            return self._copy_views(array)
        return self._copy_flat(array)

    def _count(self, size: int) -> None:
        self._size += size
        self._check_size(self._size)

    def _copy_flat(self, array: Any) -> Any:
        import pyarrow
        from pyarrow import compute, types

        kind = array.type
        self._count(_least_size(array))
        if types.is_boolean(kind):
            buffers = [_bits(compute.fill_null(array, False))]
        elif (offset_type := _offset_type(kind)) is not None:
            # This concatenation begins at offset 0, and has no text of missing cells.
            present = pyarrow.concat_arrays([array.drop_null()])
            if len(present) == len(array) > 0:
                offsets = pyarrow.Array.from_buffers(offset_type, len(array) + 1, [None, present.buffers()[1]])
            else:
                offsets = _offsets(compute.binary_length(array), offset_type)
            buffers = [_exact(offsets), _first(present.buffers()[2], offsets[-1].as_py())]
        else:
            width = kind.byte_width
            cells = pyarrow.Array.from_buffers(pyarrow.binary(width), len(array), array.buffers(), -1, array.offset)
            filled = compute.fill_null(cells, bytes(width)) if cells.null_count else cells
            buffers = [_exact(filled)]
        return pyarrow.Array.from_buffers(kind, len(array), [_validity(array), *buffers])

    def _copy_views(self, array: Any) -> Any:
        import pyarrow

        self._count(_least_size(array))
        return pyarrow.array(array.to_pylist(), array.type)

    def _copy_dictionary(self, array: Any) -> Any:
        import pyarrow
        from pyarrow import compute

        indices, entries = array.indices, array.dictionary
        if not self._keeps_categories:
            used = compute.unique(indices).drop_null()
            used = used.sort() if array.type.ordered else used
            entries = _taken(entries, used)
            indices = compute.index_in(indices, used).cast(indices.type)
        ordered = array.type.ordered
        return pyarrow.DictionaryArray.from_arrays(self._copy(indices), self._copy(entries), ordered=ordered)

    def _copy_lists(self, array: Any) -> Any:
        import pyarrow
        from pyarrow import compute, types

        kind = array.type
        buffers = [_validity(array)]
        if types.is_map(kind):
            array = array.view(pyarrow.list_(kind.field(0)))
        lengths = compute.list_value_length(array)
        count = compute.sum(lengths).as_py() or 0
        self._check_size(count // 8)  # Views may share their items.
        items = array.flatten()
        if not types.is_fixed_size_list(kind):
            offsets = _offsets(lengths, lengths.type)
            self._count(offsets.nbytes)
            if types.is_list_view(kind) or types.is_large_list_view(kind):
                buffers += [_exact(offsets[:-1]), _exact(compute.fill_null(lengths, 0))]
            else:
                buffers.append(_exact(offsets))
        elif array.null_count:  # A missing list has items too.
            places = iter(range(count))
            is_valid = array.is_valid().to_pylist()
            wanted = [next(places) if is_there else None for is_there in is_valid for _ in range(kind.list_size)]
            items = _taken(items, pyarrow.array(wanted, pyarrow.int64()))
        return pyarrow.Array.from_buffers(kind, len(array), buffers, children=[self._copy(items)])

    def _copy_runs(self, array: Any) -> Any:
        import pyarrow
        from pyarrow import compute

        first, count = array.find_physical_offset(), array.find_physical_length()
        ends = compute.min_element_wise(
            compute.subtract(array.run_ends[first : first + count], array.offset), len(array)
        )
        children = [self._copy(ends.cast(array.type.run_end_type)), self._copy(array.values[first : first + count])]
        return pyarrow.Array.from_buffers(array.type, len(array), [None], children=children)

    def _copy_union(self, array: Any) -> Any:
        import pyarrow

        kind = array.type
        rows = range(array.offset, array.offset + len(array))
        codes = memoryview(array.buffers()[1] or b"").cast("b")[rows.start : rows.stop].tolist()
        self._count(len(codes))
        buffers = [None, _exact(pyarrow.array(codes, pyarrow.int8()))]
        places: dict[int, list[int | None]] = {code: [] for code in kind.type_codes}
        if kind.mode == "sparse":
            places = {code: [at if each == code else None for at, each in enumerate(codes)] for code in places}
        else:
            offsets = []
            for code, row in zip(codes, rows, strict=True):
                offsets.append(len(places[code]))
                places[code].append(memoryview(array.buffers()[2])[4 * row : 4 * row + 4].cast("i")[0])
            buffers.append(_exact(pyarrow.array(offsets, pyarrow.int32())))
        wanted = (pyarrow.array(each, pyarrow.int64()) for each in places.values())
        children = [self._copy(_taken(array.field(at), each)) for at, each in enumerate(wanted)]
        return pyarrow.Array.from_buffers(kind, len(array), buffers, children=children)


def _taken(array: Any, places: Any) -> Any:
    """Return the cells of `array` at `places`, or a missing cell for a missing place."""
    import pyarrow

    try:
        return array.take(places)
    except pyarrow.ArrowNotImplementedError:  # Arrow cannot do that for views of text.
        missing = pyarrow.nulls(1, array.type)
        cells = [missing if at is None else array[at : at + 1] for at in places.to_pylist()]
        return pyarrow.concat_arrays([array[:0], *cells])


def _least_size(array: Any) -> int:
    """Return bytes that a copy of `array` needs for certain. `nbytes` would count shared buffers whole."""
    from pyarrow import compute, types

    kind = array.type
    if types.is_string_view(kind) or types.is_binary_view(kind):
        views = memoryview(array.buffers()[1] or b"")[16 * array.offset : 16 * (array.offset + len(array))].cast("i")
        return sum(size for size, is_there in zip(views[::4], array.is_valid().to_pylist(), strict=True) if is_there)
    if _offset_type(kind) is not None:
        return int(compute.sum(compute.binary_length(array)).as_py() or 0)
    is_fixed = types.is_primitive(kind) or types.is_decimal(kind) or types.is_fixed_size_binary(kind)
    return len(array) * int(kind.bit_width) // 8 if is_fixed and not types.is_null(kind) else 0


def _offset_type(kind: Any) -> Any:
    """Return the type of the offsets of text or bytes, or None for any other type."""
    import pyarrow

    if kind in (pyarrow.string(), pyarrow.binary()):
        return pyarrow.int32()
    return pyarrow.int64() if kind in (pyarrow.large_string(), pyarrow.large_binary()) else None


def _offsets(lengths: Any, kind: Any) -> Any:
    import pyarrow
    from pyarrow import compute

    filled = compute.fill_null(lengths, 0).cast(kind)
    return compute.cumulative_sum_checked(pyarrow.concat_arrays([pyarrow.array([0], kind), filled]))


def _validity(array: Any) -> Any:
    return _bits(array.is_valid()) if array.null_count else None


def _bits(flags: Any) -> Any:
    """Return the buffer of booleans, with zeros in the rest of its last byte."""
    import pyarrow

    padded = pyarrow.concat_arrays([flags, pyarrow.array([False] * (-len(flags) % 8), pyarrow.bool_())])
    return _first(padded.buffers()[1], len(padded) // 8)


def _exact(array: Any) -> Any:
    """Return a buffer with only the cells of an array of a fixed width. Arrow's writer pads that with zeros."""
    width = array.type.byte_width
    return _first(array.buffers()[1], len(array) * width, array.offset * width)


def _first(buffer: Any, size: int, start: int = 0) -> Any:
    import pyarrow

    return buffer.slice(start, size) if size else pyarrow.py_buffer(b"")
