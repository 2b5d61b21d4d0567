"""A table comes back equal, sorts equally and has equal metadata, or it is refused before it takes much memory."""

import tracemalloc
from collections.abc import Callable
from typing import Any

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa
import pytest
from dateutil.relativedelta import MO
from hypothesis import given, settings
from hypothesis import strategies as st

from quorumcache.driver.values import data
from quorumcache.driver.values.arrays import TooLarge
from quorumcache.driver.values.frequencies import with_freq
from quorumcache.driver.values.serializers import serializer_of
from quorumcache.errors import InvalidValue
from tests.support.equal_data import assert_same

both_serializers = pytest.mark.parametrize("name", ["data", "arrow"])
ROWS = 5
SIZES = ["small", "medium", "large", "unused"]
HOLIDAYS = ["2027-01-06", "2027-01-29"]
FREQS = [
    *("D", "B", "MS", "2h"),
    pd.offsets.CustomBusinessDay(holidays=HOLIDAYS),
    pd.offsets.CustomBusinessDay(2, weekmask="Mon Tue Sun", holidays=HOLIDAYS),
    pd.offsets.CustomBusinessDay(calendar=np.busdaycalendar(holidays=HOLIDAYS)),
    pd.offsets.CustomBusinessMonthEnd(holidays=HOLIDAYS),
    pd.offsets.CustomBusinessHour(start="08:30", holidays=HOLIDAYS),
    pd.offsets.BusinessHour(start="10:00"),
    pd.DateOffset(months=1),
    pd.DateOffset(months=np.int64(2)),
    pd.DateOffset(hours=1.5),
    pd.offsets.CustomBusinessDay(weekmask=[1, 1, 1, 0, 0, 0, 1]),
]


def round_trip(name: str, value: Any) -> Any:
    serializer = serializer_of(name)
    return serializer.loads(serializer.dumps(value))


def rows_of(cells: st.SearchStrategy[Any]) -> st.SearchStrategy[list[Any]]:
    return st.lists(cells, min_size=ROWS, max_size=ROWS)


CATEGORIES = st.builds(
    pd.Categorical, rows_of(st.sampled_from([*SIZES[:3], None])), st.permutations(SIZES), ordered=st.booleans()
)
_WORDS = rows_of(st.sampled_from(SIZES))
COLUMNS = st.one_of(
    CATEGORIES,
    rows_of(st.integers(0, 3)).map(np.array),
    rows_of(st.sampled_from([True, False, np.nan])).map(lambda cells: np.array(cells, object)),
    _WORDS.map(lambda cells: pd.array(cells, pd.ArrowDtype(pa.string()))),
)
INDEXES = st.one_of(
    st.just(pd.RangeIndex(ROWS)),
    st.builds(pd.date_range, st.just("2027-01-04"), periods=st.just(ROWS), freq=st.sampled_from(FREQS)),
    COLUMNS.map(pd.Index),
    st.lists(COLUMNS, min_size=2, max_size=2).map(pd.MultiIndex.from_arrays),
)
SLICES = st.builds(slice, st.integers(0, 2), st.integers(2, ROWS))


@both_serializers
@settings(max_examples=80)
@given(COLUMNS, INDEXES, SLICES, st.booleans(), st.sampled_from([{}, {"unit": "kg"}]))
def test_a_frame_comes_back_as_it_was(
    name: str, column: Any, index: Any, rows: slice, is_strict: bool, attrs: Any
) -> None:
    frame = pd.DataFrame({"a": column, "n": range(ROWS)}, index).iloc[rows]
    frame.attrs = attrs
    frame.flags.allows_duplicate_labels = not (is_strict and frame.index.is_unique)
    back = round_trip(name, frame)
    assert_same(back, frame)
    assert (back.flags, getattr(back.index, "freq", None)) == (frame.flags, getattr(frame.index, "freq", None))
    assert list(back.sort_values("a", kind="stable")["n"]) == list(frame.sort_values("a", kind="stable")["n"])


@both_serializers
@settings(max_examples=40)
@given(CATEGORIES, SLICES, st.integers(0, ROWS))
def test_a_table_keeps_all_its_categories_in_their_order(name: str, column: Any, rows: slice, cut: int) -> None:
    whole = pa.Table.from_pandas(pd.DataFrame({"size": column, "n": range(ROWS)}), preserve_index=False)
    table = pa.concat_tables([whole[:cut], whole[cut:]])[rows]
    back = round_trip(name, table)
    assert back.schema.equals(table.schema, check_metadata=True)
    assert_same(*(each.to_pandas().sort_values("size", kind="stable") for each in (back, table)))


@both_serializers
def test_the_next_day_of_a_calendar_still_skips_its_holidays(name: str) -> None:
    days = pd.bdate_range("2027-01-26", periods=3, freq="C", holidays=HOLIDAYS)
    back = round_trip(name, pd.DataFrame({"price": [3, 4, 5]}, days))
    assert back.index[-1] + back.index.freq == pd.Timestamp("2027-02-01")


@both_serializers
@pytest.mark.parametrize(
    "freq", [pd.DateOffset(days=1, weekday=MO(1)), pd.offsets.CDay(calendar=np.busdaycalendar(weekmask="1111110"))]
)
def test_a_freq_that_would_change_is_refused(name: str, freq: Any) -> None:
    days = pd.date_range("2027-01-04", periods=2, freq=freq)
    with pytest.raises(InvalidValue, match="freq = None"):
        round_trip(name, pd.DataFrame({"a": [1, 2]}, days))


@pytest.mark.parametrize(
    "form", [["__all__", 1, False, {}], ["CustomBusinessDay", 1, False, {"calendar": {}}], ["Day", "1", False, {}], []]
)
def test_another_writers_freq_can_be_only_an_offset_of_pandas(form: list[Any]) -> None:
    with pytest.raises((ValueError, TypeError)):
        with_freq(pd.DatetimeIndex(["2027-01-04"]), form)


def test_a_series_keeps_its_flag_against_duplicate_labels() -> None:
    series = pd.Series([1]).set_flags(allows_duplicate_labels=False)
    assert round_trip("data", series).flags == series.flags


@both_serializers
@pytest.mark.parametrize("keys", [["name"], ["name", "n"], ["kind"], ["code"]], ids=str)
def test_a_grouped_frame_that_arrow_backs_is_stored(name: str, keys: list[str]) -> None:
    frame = pd.DataFrame({"name": [*"aba"], "n": [1, 2, 3]}).convert_dtypes(dtype_backend="pyarrow")
    frame["kind"] = frame["name"].astype("category")
    frame["code"] = frame["name"].astype(pd.ArrowDtype(pa.dictionary(pa.int8(), pa.string())))
    grouped = frame.groupby(keys).size().to_frame("count")
    assert_same(round_trip(name, grouped), grouped)


def test_a_map_of_polars_is_stored() -> None:
    stock = pl.Series("stock", [{"secret": 1}, {"tea": 3}, None, {}], pl.Map(pl.String, pl.Int64))[1:]
    assert_same(round_trip("data", stock), stock)
    assert b"secret" not in serializer_of("data").dumps(stock)


_LONG = "x" * 1000


@pytest.mark.parametrize(
    "make",
    [
        lambda: pl.select(a=pl.repeat(_LONG, 1_000_000)),
        lambda: pl.select(a=pl.repeat(1.0, 1_000_000_000)),
        lambda: pl.DataFrame({"a": [[_LONG]]})[[0] * 100_000],
        lambda: pl.DataFrame({"a": [{"b": _LONG}]})[[0] * 100_000],
        lambda: pl.Series([{_LONG: 1}], dtype=pl.Map(pl.String, pl.Int64))[[0] * 100_000],
    ],
    ids=["text", "numbers", "lists", "structs", "maps"],
)
def test_polars_is_refused_before_it_is_expanded(make: Callable[[], Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(data, "table_of_polars")
    with pytest.raises(TooLarge):
        serializer_of("data").dumps(make())


def _objects(cell: Any, count: int) -> pd.DataFrame:
    return pd.DataFrame({"a": pd.Series(np.full(count, cell, object), dtype=object, copy=False)}, copy=False)


@pytest.mark.parametrize(
    ("name", "make"),
    [
        ("data", lambda: [0.5] * 1_000_000),
        ("data", lambda: dict.fromkeys(range(200_000), 0.5)),
        *((name, lambda: _objects(0.5, 1_000_000)) for name in ("data", "arrow")),
        *((name, lambda: _objects(_LONG, 1_000_000)) for name in ("data", "arrow")),
    ],
)
def test_too_many_objects_are_refused_before_they_are_copied(
    name: str, make: Callable[[], Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumcache.driver.values.arrays.CONTENT_BYTES_MAX", 1 << 20)
    value, serializer, pool = make(), serializer_of(name), pa.proxy_memory_pool(before := pa.default_memory_pool())
    pa.set_memory_pool(pool)
    tracemalloc.start()
    try:
        with pytest.raises(TooLarge):
            serializer.dumps(value)
        assert tracemalloc.get_traced_memory()[1] + pool.max_memory() < 4 << 20
    finally:
        tracemalloc.stop()
        pa.set_memory_pool(before)
