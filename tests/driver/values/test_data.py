"""The serializer "data" gives each part back with its type, and lets no writer run code or take much memory."""

import collections
import dataclasses
import io
import subprocess
import sys
import tracemalloc
from contextlib import suppress
from datetime import timedelta, tzinfo
from typing import Any
from unittest.mock import Mock

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.msgpack import Ext, encode

from fuzz.data_samples import FRAMES, SAMPLES, SCALARS
from quorumcache.driver.values import tables
from quorumcache.driver.values.arrays import TooLarge
from quorumcache.driver.values.data import MAGIC, NESTING_MAX
from quorumcache.driver.values.serializers import serializer_of
from quorumcache.driver.values.tables import ColumnStreams, WouldChange, stream_of_frame, stream_of_table
from quorumcache.errors import InvalidValue
from tests.support.equal_data import assert_same
from tests.support.slow_rows import calmly

DATA, ARROW = serializer_of("data"), serializer_of("arrow")
TUPLE, SET, PAIRS, SCALAR, ARRAY, PANDAS, POLARS = 1, 2, 4, 5, 6, 8, 9


@pytest.mark.parametrize("name", SAMPLES)
def test_a_value_comes_back_with_its_type(name: str) -> None:
    assert_same(back := DATA.loads(stored := DATA.dumps(SAMPLES[name])), SAMPLES[name])
    assert DATA.dumps(back) == stored


@pytest.mark.parametrize("name", FRAMES)
def test_an_ordinary_frame_comes_back_equal_and_writable_from_both_serializers(name: str) -> None:
    for serializer in (DATA, ARROW):
        assert_same(back := serializer.loads(serializer.dumps(FRAMES[name])), FRAMES[name])
        for at in range(back.shape[1] if len(back) else 0):
            back.iloc[:1, at] = back.iloc[:1, at].array


_KEYS = st.one_of(st.none(), st.integers(), st.text(max_size=3), st.dates(), st.tuples(st.integers(), st.uuids()))
_LEAVES = st.one_of(
    *(_KEYS, st.floats(), st.binary(), st.decimals(), st.timedeltas(), st.frozensets(st.integers(0, 7))),
    st.datetimes(timezones=st.none() | st.timezones()),
    st.sampled_from([*SCALARS, *SAMPLES.values()]),
)


def _nestings(parts: st.SearchStrategy[Any]) -> st.SearchStrategy[Any]:
    return st.lists(parts, max_size=3) | st.tuples(parts, parts) | st.dictionaries(_KEYS, parts, max_size=3)


@settings(max_examples=80)
@given(st.recursive(_LEAVES, _nestings, max_leaves=6))
def test_any_nesting_comes_back_with_its_types(value: Any) -> None:
    assert_same(DATA.loads(DATA.dumps(value)), value)


class _OwnZone(tzinfo):
    def utcoffset(self, _: Any) -> timedelta:
        return timedelta(0)


@pytest.mark.parametrize(
    ("part", "text"),
    [
        (dataclasses.make_dataclass("Secret", [])(), r"\[1\] cannot be stored: it is a Secret"),
        (collections.Counter("secret"), "it is a Counter"),
        (np.ma.array([1]), "it is a MaskedArray"),
        (np.array([None]), "an array of type object"),
        ({print: 1}, r"\[1\]\.keys\(\) cannot"),
        ("secret\ud800", "surrogates"),
        (pd.Timestamp(0).to_pydatetime().replace(tzinfo=_OwnZone()), "astimezone"),
        (pl.LazyFrame({"a": [1]}), "collect"),
        (pl.Series("a", [object()]), "its column 'a' has the type Object"),
        (pd.DataFrame({"a": ["secret", object()]}), r"\[1\]\['a'\]\.iloc\[1\] cannot"),
        (pd.DataFrame({"a": pd.arrays.SparseArray([1])}), r"\['a'\] has the type Sparse"),
    ],
    ids=lambda each: each if isinstance(each, str) and each.isascii() else "",
)
def test_any_other_part_is_refused_with_its_place(part: Any, text: str) -> None:
    with pytest.raises(InvalidValue, match=text) as refused:
        DATA.dumps({"rows": (0, part)})
    assert str(refused.value).startswith("value['rows'][1]")
    assert "secret" not in str(refused.value)


def test_a_value_that_is_too_deep_or_too_large_is_refused() -> None:
    deep: Any = ()
    for _ in range(NESTING_MAX - 1):
        deep = (deep,)
    assert DATA.loads(DATA.dumps(deep)) == deep
    (loop := []).append(loop)
    for value in ((deep,), loop):
        with pytest.raises(InvalidValue, match="contains itself"):
            DATA.dumps(value)
    for value in ([b"x" * (1 << 20)] * 65, {"a": np.broadcast_to(0, (1 << 40,))}):
        with pytest.raises(TooLarge):
            DATA.dumps(value)


@pytest.mark.parametrize("serializer", ["numpy", "arrow", "data"])
def test_a_cached_function_returns_a_result_that_is_too_large_to_copy(serializer: str) -> None:
    array = np.broadcast_to(0.5, (1 << 25,))
    result = pd.DataFrame({"a": array}, copy=False) if serializer == "arrow" else array

    async def huge() -> Any:
        return result

    async def program(cluster: Any) -> None:
        client = await cluster.client(serializer=serializer)
        assert await client.cached(huge, key="huge")() is result
        assert client.counts["results_too_large"] == 1

    calmly(program)


def test_a_slice_is_stored_without_the_rows_that_it_leaves_out() -> None:
    words = ["secret, and too long for a view", "public"]
    frame = pd.DataFrame({"a": words, "b": pd.Series(words, dtype=object)}).set_index(["a", "b"], drop=False)
    columns = {"a": words, "b": pl.Series(words, dtype=pl.Categorical), "c": [[word] for word in words]}
    assert b"secret" not in DATA.dumps([frame[1:], pl.DataFrame(columns)[1:], pa.table({"a": words})[1:]])


def test_only_a_value_that_needs_a_library_imports_it() -> None:
    program = f"""
import sys
from quorumcache.driver.values.serializers import serializer_of
data = serializer_of("data")
data.loads(data.dumps({{"a": (1, [2.5])}}))
assert not {{"numpy", "pandas", "pyarrow", "polars"}} & sys.modules.keys()
data.loads({DATA.dumps(np.ones(1))!r})
assert not {{"pandas", "pyarrow", "polars"}} & sys.modules.keys()
assert str(data.loads({DATA.dumps(FRAMES["typed"])!r})["day"].dtype) == "period[D]"
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def extension(code: int, *parts: Any) -> Ext:
    return Ext(code, encode(parts))


ENDLESS = extension(PANDAS, "index", ["range", [0, 1 << 40, 1], None])
_LONG = extension(PANDAS, "index", ["range", [0, 1 << 24, 1], None])
_LONG_LABELS = ["objects", [_LONG, _LONG]]
_CODES = Ext(ARRAY, serializer_of("numpy").dumps(np.zeros(1, "i1")))
_NO_ROWS = ["range", [0, 0, 1], None]
_NULLS = ["arrow", stream_of_frame(pd.DataFrame({"cells": [None] * 1_000_000}))]
_NULL_LISTS = pa.LargeListArray.from_arrays([0, 1 << 30], pa.Array.from_buffers(pa.null(), 1 << 30, [None]))
_ADDRESSES = pa.field("a", pa.binary(8), metadata={"ARROW:extension:name": "_POLARS_PYTHON_OBJECT"})


def _stream(table: pa.Table) -> bytes:
    with pa.ipc.new_stream(sink := pa.BufferOutputStream(), table.schema) as writer:
        writer.write_table(table)
    return sink.getvalue().to_pybytes()


@pytest.mark.parametrize(
    "forged",
    [
        Ext(TUPLE, encode(ENDLESS)),
        Ext(SET, b"\xdd\x7f\xff\xff\xff"),
        extension(PAIRS, ENDLESS),
        extension(SCALAR, "bytearray", 1 << 40),
        extension(SCALAR, "numpy text", 1 << 40),
        extension(SCALAR, "numpy", "|O8", bytes(8)),
        extension(SCALAR, "time", "12:00", 0, "../../etc/passwd"),
        extension(SCALAR, "os.system", "true"),
        extension(PANDAS, "series", ["range", [0, 1 << 40, 1], None], {}, None, ["objects", [1]]),
        extension(PANDAS, "index", ["flat", ["array", ENDLESS], None, None]),
        extension(PANDAS, _LONG, None),
        extension(PANDAS, "series", _NO_ROWS, {}, None, [_LONG, None]),
        extension(PANDAS, "index", [_LONG, None, None]),
        extension(PANDAS, "index", ["flat", [_LONG, None], None, None]),
        extension(PANDAS, "index", ["flat", ["categories", [_LONG], _CODES, True], None, None]),
        extension(PANDAS, "index", ["flat", ["categories", _LONG_LABELS, _CODES, True], None, None]),
        extension(PANDAS, "index", ["levels", [["flat", _LONG_LABELS, None, None]], [_CODES]]),
        extension(PANDAS, "frame", _NO_ROWS, {}, _NO_ROWS, [["objects", []]] * 20_000),
        [extension(PANDAS, "index", ["flat", _NULLS, None, None])] * 100,
        Ext(POLARS, _stream(pa.table({"a": _NULL_LISTS}))),
        Ext(POLARS, stream_of_table(pa.table([[b"\1" * 8]], pa.schema([_ADDRESSES])))),
        Ext(99, encode([])),
    ],
    ids=lambda _: "",
)
def test_forged_bytes_are_refused_within_the_limit_of_memory(forged: Any) -> None:
    data = MAGIC + encode(forged)
    tracemalloc.start()
    try:
        with pytest.raises(InvalidValue, match="is no data"):
            DATA.loads(data)
        assert tracemalloc.get_traced_memory()[1] < 150 * len(data) + (32 << 20)
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("other", ["json", "msgpack", "pickle", "str"])
def test_the_value_of_another_serializer_is_refused(other: Any) -> None:
    with pytest.raises(InvalidValue, match="another serializer"):
        DATA.loads(serializer_of(other).dumps("7"))
    with pytest.raises(InvalidValue, match="is no table"):
        ARROW.loads(DATA.dumps([7]))


@pytest.mark.filterwarnings("ignore")
@settings(max_examples=300)
@given(st.sampled_from(list(map(DATA.dumps, SAMPLES.values()))), st.data())
def test_damaged_bytes_raise_only_invalid_value(stored: bytes, data: Any) -> None:
    damaged = bytearray(stored)
    for at, byte in data.draw(st.lists(st.tuples(st.integers(0, len(stored) - 1), st.integers(0, 255)), max_size=3)):
        damaged[at] = byte
    with suppress(InvalidValue):
        DATA.loads(bytes(damaged))


# --- the work for each column ---


def spy(monkeypatch: pytest.MonkeyPatch, owner: Any, name: str) -> Mock:
    monkeypatch.setattr(owner, name, calls := Mock(wraps=getattr(owner, name)))
    return calls


@pytest.mark.parametrize("kind", ["str", "string", "boolean", "Int8", "UInt64", "Float32"])
def test_a_column_has_the_bytes_of_a_frame_with_only_that_column(kind: str) -> None:
    streams = ColumnStreams()
    for cells in ([1, 0, 1], [0, None, 1], [None], []):
        for array in (whole := pd.array(cells, dtype=kind), whole[1:], whole[::2]):
            assert streams.stream_of(array) == stream_of_frame(pd.DataFrame({"cells": array}))


def test_a_column_is_refused_if_a_reader_would_get_other_cells(monkeypatch: pytest.MonkeyPatch) -> None:
    for back in (pd.array([1, 3], dtype="Int64"), pd.array([1, 2], dtype="Int32")):
        monkeypatch.setattr(tables, "cells_in_stream", Mock(return_value=back))
        with pytest.raises(WouldChange):
            ColumnStreams().stream_of(pd.array([1, 2], dtype="Int64"))


def test_a_view_of_too_many_nullable_numbers_is_refused_before_its_copy() -> None:
    cells = pd.arrays.IntegerArray(np.broadcast_to(1, 10**7), np.broadcast_to(False, 10**7))
    with pytest.raises(TooLarge) as caught:
        ColumnStreams().stream_of(cells)
    assert "bytes_of_table" not in [entry.name for entry in caught.traceback]


@pytest.mark.filterwarnings("ignore:The 'future.infer_string' option")
def test_a_reader_without_the_type_str_gets_the_text() -> None:
    data = DATA.dumps(pd.DataFrame({0: pd.array(["a", "b"], dtype=pd.StringDtype(na_value=np.nan))}))
    with pd.option_context("future.infer_string", False):
        assert DATA.loads(data)[0].tolist() == ["a", "b"]


def test_text_columns_share_a_schema_and_are_read_without_frames(monkeypatch: pytest.MonkeyPatch) -> None:
    frame = pd.DataFrame({at: pd.array(["a", None, str(at)], dtype="string") for at in range(8)})
    schemas, frames = spy(monkeypatch, tables, "_table_of"), spy(monkeypatch, tables, "_frame_of")
    assert_same(DATA.loads(DATA.dumps(frame)), frame)
    assert (schemas.call_count, frames.call_count) == (1, 0)


def test_equal_columns_of_numbers_share_the_work_for_their_header(monkeypatch: pytest.MonkeyPatch) -> None:
    frame = pd.DataFrame(np.arange(1500.0).reshape(3, 500))
    calls = [spy(monkeypatch, np.lib.format, f"{verb}_array_header_1_0") for verb in ("read", "write")]
    assert_same(DATA.loads(DATA.dumps(frame)), frame)
    assert max(each.call_count for each in calls) <= 1


@pytest.mark.parametrize("kind", ["?", "i1", ">i4", "f2", "g", "c8", "M8[s]"])
def test_a_matrix_comes_back_writable_and_with_its_type(kind: str) -> None:
    back = DATA.loads(DATA.dumps(frame := pd.DataFrame(np.arange(6).astype(kind).reshape(2, 3))))
    assert list(back.dtypes) == list(frame.dtypes)
    assert back.to_numpy().tolist() == frame.to_numpy().tolist()
    back.iloc[0, 0] = back.iloc[1, 1]


@pytest.mark.parametrize("kind", [">i4", "M8[s]", "M8[1000ms]", "U2", [("a", "i1"), ("b", "f8")]])
def test_an_array_has_the_bytes_that_numpy_saves(kind: Any) -> None:
    whole = np.arange(6).astype(kind).reshape(2, 3)
    for array in (whole, whole.T, whole[:0], whole[0, ::2], whole[0, :1].reshape(())):
        np.save(file := io.BytesIO(), array.copy("C"))
        assert serializer_of("numpy").dumps(array) == file.getvalue()


def test_renaming_the_fields_of_an_array_changes_no_later_read() -> None:
    data = DATA.dumps(np.zeros(2, [("a", "i1")]))
    DATA.loads(data).dtype.names = ("b",)
    assert DATA.loads(data).dtype.names == ("a",)
