"""Stored bytes depend only on the value, and a value comes back equal and writable, or is refused."""

from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from quorumcache.driver.values.serializers import serializer_of
from quorumcache.errors import InvalidValue

NUMPY, ARROW = serializer_of("numpy"), serializer_of("arrow")
ROWS = 11
TEXTS = st.sampled_from(["", "tea", "a text that no view holds in place", "another text of that length"])
NUMBERS = st.integers(-3, 3)
_RECORD = pa.struct([("name", pa.string()), ("scores", pa.list_(pa.int8())), ("view", pa.string_view())])
CELLS: dict[Any, st.SearchStrategy[Any]] = {
    pa.null(): st.none(),
    pa.bool_(): st.booleans(),
    pa.int8(): NUMBERS,
    pa.float64(): st.sampled_from([0.5, -0.0, float("inf")]),
    pa.decimal128(5, 2): st.sampled_from([Decimal("1.50"), Decimal("-2.25")]),
    pa.timestamp("us", "Europe/Berlin"): st.just(datetime(2020, 1, 1, tzinfo=UTC)),
    pa.binary(3): st.sampled_from([b"abc", b"xyz"]),
    **dict.fromkeys((pa.string(), pa.large_string(), pa.string_view(), pa.dictionary(pa.int8(), pa.string())), TEXTS),
    **dict.fromkeys(
        (pa.list_(pa.string()), pa.large_list(pa.string_view()), pa.list_view(pa.string())),
        st.lists(TEXTS | st.none(), max_size=2),
    ),
    pa.list_(pa.int16(), 2): st.lists(NUMBERS, min_size=2, max_size=2),
    pa.map_(pa.string(), pa.int8()): st.lists(st.tuples(TEXTS, NUMBERS), max_size=2),
    _RECORD: st.fixed_dictionaries({"name": TEXTS, "scores": st.lists(NUMBERS, max_size=2), "view": TEXTS}),
    pa.run_end_encoded(pa.int32(), pa.string()): TEXTS,
}
SLICES = st.builds(slice, st.integers(0, ROWS), st.integers(0, ROWS))


def column_of(cells: st.SearchStrategy[Any]) -> st.SearchStrategy[list[Any]]:
    return st.lists(cells, min_size=ROWS, max_size=ROWS)


@pytest.mark.parametrize("kind", CELLS, ids=str)
@settings(max_examples=20)
@given(data=st.data(), rows=SLICES, cut=st.integers(0, ROWS))
def test_a_slice_of_a_table_has_the_bytes_of_its_fresh_copy(kind: Any, data: Any, rows: slice, cut: int) -> None:
    cells = data.draw(column_of(CELLS[kind] | st.none()))
    whole = pa.array(cells, kind)
    chunks = [whole] if pa.types.is_run_end_encoded(kind) else [whole[:cut], whole[cut:]]
    part = pa.table({"a": pa.chunked_array(chunks)})[rows]
    stored = ARROW.dumps(part)
    if not pa.types.is_dictionary(kind):  # It keeps all its categories.
        assert stored == ARROW.dumps(pa.table({"a": pa.array(cells[rows], kind)}))
    back = ARROW.loads(stored)
    assert (back.schema, back.to_pylist()) == (part.schema, part.to_pylist())


@pytest.mark.parametrize(
    "cells",
    [
        pa.array(["secret", "public"]),
        pa.array(["secret, and too long for a view", "public"], pa.string_view()),
        pa.array([b"secret", b"public"], pa.binary(6)),
        pa.array([["secret"], ["public"]]),
        pa.array([["secret"], ["public"]], pa.list_(pa.string(), 1)),
        pa.array([{"word": "secret"}, {"word": "public"}]),
    ],
    ids=lambda cells: str(cells.type),
)
def test_a_missing_cell_is_stored_without_the_value_that_it_hides(cells: Any) -> None:
    kind = cells.type
    children = [cells.field(0)] if pa.types.is_struct(kind) else [cells.values] if kind.num_fields else None
    own = cells.buffers()[1 : kind.num_buffers] if children else cells.buffers()[1:]
    masked = pa.Array.from_buffers(kind, 2, [pa.py_buffer(b"\2"), *own], children=children)
    stored = ARROW.dumps(pa.table({"a": masked}))
    assert b"secret" not in stored
    assert ARROW.loads(stored)["a"].to_pylist() == [None, cells[1].as_py()]


@pytest.mark.parametrize("is_dense", [False, True])
def test_a_slice_of_a_union_is_stored_without_the_other_cells(is_dense: bool) -> None:
    codes, children = pa.array([0, 0, 1], pa.int8()), [pa.array(["secret", "public", "secret"]), pa.array([1, 2, 3])]
    offsets = pa.array([0, 1, 2], pa.int32())
    cells = (
        pa.UnionArray.from_dense(codes, offsets, children) if is_dense else pa.UnionArray.from_sparse(codes, children)
    )
    stored = ARROW.dumps(pa.table({"a": cells[1:]}))
    assert b"secret" not in stored
    assert ARROW.loads(stored)["a"].to_pylist() == ["public", 3]


_MISSING = st.sampled_from([None, np.nan, pd.NA])
_TIMES = st.sampled_from([pd.Timestamp("2020-03-29 12:00"), pd.NaT])
SERIES = st.one_of(
    column_of(NUMBERS).map(pd.Series),
    column_of(NUMBERS | st.just(np.nan)).map(pd.Series),
    *(column_of(NUMBERS | st.none()).map(lambda x, k=k: pd.Series(x, dtype=k)) for k in ("Int8", "int8[pyarrow]")),
    column_of(st.booleans() | st.none()).map(lambda cells: pd.Series(cells, dtype="boolean")),
    *(column_of(TEXTS | st.none()).map(lambda x, k=k: pd.Series(x, dtype=k)) for k in ("str", "string")),
    column_of(TEXTS | st.none()).map(lambda cells: pd.Series(cells, dtype="category")),
    *(
        column_of(_TIMES).map(lambda cells, zone=zone: pd.Series(cells, dtype="M8[us]").dt.tz_localize(zone))
        for zone in (None, "UTC", "Europe/Berlin")
    ),
    column_of(_TIMES).map(lambda cells: pd.Series(cells, dtype="M8[us]").dt.to_period("D")),
    *(
        column_of(cells | missing).map(lambda cells: pd.Series(cells, dtype=object))
        for cells in (st.sampled_from([Decimal("1.5"), Decimal("1.50")]), st.just(date(2020, 1, 1)), st.just(b"x"))
        for missing in (st.none(), _MISSING)
    ),
)


@settings(max_examples=150)
@given(SERIES, SLICES)
def test_a_slice_of_a_frame_comes_back_equal_and_writable(column: pd.Series, rows: slice) -> None:
    part = pd.DataFrame({"a": column}).iloc[rows]
    fresh = pd.DataFrame({"a": pd.Series(list(part["a"]), part.index, column.dtype)})
    stored = ARROW.dumps(part)
    assert stored == ARROW.dumps(fresh)
    back = ARROW.loads(stored)
    pd.testing.assert_frame_equal(back, part)
    assert list(map(repr, back["a"])) == list(map(repr, part["a"]))
    if len(back):
        back.iloc[0, 0] = back.iloc[-1, 0]


_FIELDS = st.lists(
    st.sampled_from(["i1", ">f8", "S5", "g", "G", "(2,)i2", [("x", "i1"), ("y", "g")]]), min_size=1, max_size=3
)


@settings(max_examples=60)
@given(_FIELDS, st.booleans(), st.data(), st.sampled_from([np.s_[1:], np.s_[::2, ::-1], np.s_[:0], np.s_[...]]))
def test_a_view_of_an_array_has_the_bytes_of_its_fresh_copy(kinds: Any, aligns: bool, data: Any, rows: Any) -> None:
    dtype = np.dtype([(f"f{at}", kind) for at, kind in enumerate(kinds)], align=aligns)
    names = sorted(data.draw(st.sets(st.sampled_from(dtype.names), min_size=1)))
    stored = set()
    for filler, order in ((b"\xaa", "C"), (b"\x55", "F")):
        whole = np.ndarray((3, 2), dtype, bytearray(filler * 6 * dtype.itemsize), order=order)
        for name in names:
            whole[name] = 1
        view = whole[names][rows]
        stored.add(NUMPY.dumps(view))
    (only,) = stored
    back = NUMPY.loads(only)
    np.testing.assert_array_equal(back, view, strict=True)
    assert back.flags.writeable


def test_a_small_view_of_a_huge_value_is_refused_before_it_is_copied() -> None:
    with pytest.raises(InvalidValue, match="at most"):
        NUMPY.dumps(np.broadcast_to(np.zeros(1, "i1,i8"), (1 << 40,)))
    text = pa.array(["x" * (1 << 20)], pa.string_view())
    views = pa.py_buffer(text.buffers()[1].to_pybytes()[:16] * 100_000)
    with pytest.raises(InvalidValue, match="at most"):
        ARROW.dumps(pa.table({"a": pa.Array.from_buffers(text.type, 100_000, [None, views, *text.buffers()[2:]])}))


def test_only_a_value_that_asarray_can_convert_gets_that_advice() -> None:
    with pytest.raises(InvalidValue, match="asarray"):
        NUMPY.dumps([1, 2])
    for value in ({"weights": np.ones(3)}, [np.ones(2), np.ones(3)], None):
        with pytest.raises(InvalidValue, match='serializer="data"'):
            NUMPY.dumps(value)
