"""Converts the DataFrames of Polars to Arrow's tables and back.

Polars copies the tables that it takes, and trusts their metadata. So it gets only the types that it writes itself.
"""

import re
import sys
from collections.abc import Iterator
from typing import Any, Final

from quorumcache.driver.values.arrays import check_content_size
from quorumcache.driver.values.tables import CellBudget, require_pyarrow

#: The keys of the metadata in which Polars describes a Categorical or an Enum.
_OWN_METADATA: Final = re.compile(rb"_PL_(CATEGORICAL|ENUM_VALUES)\d*")
#: Cells that take no stored bits, such as those of the type Null, take less than a byte in Polars.
_CELLS_FOR_ONE: Final = 8
_ROWS_AT_ONCE: Final = 1 << 14
_OFFSET_BYTES: Final = 8


def is_of_polars(value: Any) -> bool:
    """Return whether `value` is a DataFrame or a Series of Polars. A lazy frame is neither."""
    polars = sys.modules.get("polars")
    return polars is not None and type(value) in (polars.DataFrame, polars.Series)


def table_of_polars(value: Any) -> Any:
    """Return Arrow's table for a DataFrame or a Series of Polars. Raises ValueError, and Misuse without pyarrow."""
    pyarrow = require_pyarrow()
    polars = sys.modules["polars"]
    frame = value.to_frame() if type(value) is polars.Series else value
    for name, kind in frame.schema.items():
        try:
            _check_field(polars.DataFrame(schema={name: kind}).to_arrow().field(0))
        except ValueError, pyarrow.ArrowException, polars.exceptions.PanicException:
            raise ValueError(f"its column {name!r:.40} has the type {kind}, which Arrow lacks. Use cast") from None
    return frame.to_arrow()


def check_size_of_polars(value: Any, size: int) -> None:
    """Raise TooLarge if a DataFrame or Series does not fit beside `size` bytes. Its cells may share their memory."""
    frame = value.to_frame() if type(value) is sys.modules["polars"].Series else value
    for rows in frame.iter_slices(_ROWS_AT_ONCE):
        for cells in rows.iter_columns():
            size += 0 if cells.dtype.is_object() else _least_size(cells.to_physical())
            check_content_size(size)


def _least_size(cells: Any) -> int:
    """Return bytes that Arrow needs for a Series of a physical type."""
    polars = sys.modules["polars"]
    if cells.dtype == polars.Struct:
        return sum(map(_least_size, cells.struct.unnest().iter_columns()))
    if cells.dtype in (polars.List, polars.Array):
        return _least_size(cells.explode())
    if cells.dtype in (polars.String, polars.Binary):
        return int(cells.cast(polars.Binary).bin.size().cast(polars.UInt64).sum()) + _OFFSET_BYTES * len(cells)
    bits = re.search(r"\d+", str(cells.dtype))  # As in "Int32".
    return len(cells) * (int(bits[0]) if bits else cells.dtype == polars.Boolean) // 8


def frame_of_table(table: Any, budget: CellBudget) -> Any:
    """Return the DataFrame for another writer's table. A bad table may raise any error."""
    import polars

    for field, column in zip(table.schema, table.columns, strict=True):
        _check_field(field)
        budget.spend(sum(len(part) for chunk in column.chunks for part in _arrays_in(chunk)) // _CELLS_FOR_ONE)
    try:
        frame = polars.DataFrame(table.rename_columns(list(map(str, range(table.num_columns)))))
        frame.columns = table.column_names  # The constructor would replace an empty name.
    except polars.exceptions.PanicException as error:  # It is no Exception.
        raise ValueError(str(error)) from None
    return frame


def _check_field(field: Any) -> None:
    """Raise ValueError for a type that Polars does not write. A column of objects holds memory addresses."""
    from pyarrow import types

    kind = field.type
    is_list = types.is_large_list(kind) or types.is_fixed_size_list(kind)
    is_nested = is_list or types.is_struct(kind) or types.is_map(kind)
    is_category = types.is_dictionary(kind) and types.is_large_string(kind.value_type)
    is_text = types.is_large_string(kind) or types.is_large_binary(kind)
    is_number = types.is_primitive(kind) or types.is_decimal128(kind) or types.is_null(kind)
    has_own_metadata = all(is_category and _OWN_METADATA.fullmatch(key) for key in field.metadata or ())
    if not (is_nested or is_category or is_text or is_number) or not has_own_metadata:
        raise ValueError("a column has a type that Polars does not write")
    if "\0" in field.name + str(kind):  # This also raises for a name or a time zone that is no UTF-8.
        raise ValueError("a name has a null character")
    for at in range(kind.num_fields):
        _check_field(kind.field(at))


def _arrays_in(array: Any) -> Iterator[Any]:
    """Yield `array`, and the arrays of its fields and items."""
    from pyarrow import types

    yield array
    if types.is_struct(array.type):
        for at in range(array.type.num_fields):
            yield from _arrays_in(array.field(at))
    elif array.type.num_fields:
        yield from _arrays_in(array.values)
