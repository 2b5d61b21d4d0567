"""Values with each type that the serializer "data" stores. The fuzzer starts with them, and tests use them too."""

from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from typing import Any, Final
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy as np
import pandas as pd
import polars as pl
import pyarrow as pa

_BERLIN: Final = ZoneInfo("Europe/Berlin")
SCALARS: Final[list[Any]] = [
    *(None, True, -(1 << 70), 1 << 63, float("nan"), -0.0, 1j, "tée", b"\xc1", bytearray(b"a")),
    *(Decimal("1.50"), UUID(int=7), date(2024, 1, 2), time(9, tzinfo=UTC), timedelta(-1, 2, 3)),
    datetime(2024, 10, 27, 2, 30, fold=1, tzinfo=_BERLIN),
    datetime(2024, 1, 2, tzinfo=timezone(timedelta(hours=1), "CET")),
    *(np.float64("nan"), np.float32(0.1), np.int8(-1), np.True_, np.str_(""), np.str_("é"), np.bytes_(b"a")),
    *(np.datetime64("2024-01-02"), np.timedelta64(3, "ms"), np.complex64(1j)),
    *(pd.NA, pd.NaT, pd.Timestamp("2024-01-02 03:04:05.000000006", tz=_BERLIN), pd.Timestamp(0), pd.Timedelta(1)),
]
_AGES: Final = pd.DataFrame({"age": pd.cut([5, 30, 70], [0, 18, 65]), "name": ["a", "b", None], "n": [1, 2, 3]})
FRAMES: Final[dict[str, pd.DataFrame]] = {
    "typed": pd.DataFrame(
        {
            "price": [1.5, np.nan],
            "name": ["tea", None],
            "kind": pd.Categorical(["b", "a"], ["c", "b", "a"], ordered=True),
            "count": pd.array([1, None]),
            "at": pd.to_datetime([0, 1], utc=True).tz_convert(_BERLIN),
            "day": pd.period_range("2020", periods=2, freq="D"),
        }
    ),
    "object text": pd.DataFrame([["a"], [None], [np.nan]], pd.Index([*"xyz"], object), pd.Index(["a"], object), object),
    "objects": pd.DataFrame(
        {
            "lists": [[1, 2.5], []],
            "vectors": [np.ones(2, "f4"), None],
            "ids": [UUID(int=1), None],
            "dates": [date(2020, 1, 1), np.nan],
            "prices": [Decimal("1.5"), Decimal("1.50")],
        }
    ),
    "backed by arrow": pa.table({"name": ["tea", None], "lists": [[1], []]}).to_pandas(types_mapper=pd.ArrowDtype),
    "cut": _AGES,
    "grouped": _AGES.groupby(["age", "name"], observed=True).sum(),
    "crossed": pd.crosstab(_AGES["n"] > 1, _AGES["age"]),
    "intervals": pd.DataFrame({"a": pd.interval_range(pd.Timestamp(0, tz=UTC), periods=2)}),
    "freq": pd.DataFrame({"a": [1, 2]}, pd.date_range("2024", periods=2, freq="ME", tz=_BERLIN, name="month")),
    "holidays": pd.DataFrame({"a": [1, 2]}, pd.bdate_range("2024", periods=2, freq="C", holidays=["2024-01-02"])),
    "unique labels": pd.DataFrame({"a": [1, 2]}).set_flags(allows_duplicate_labels=False),
    "index of arrow": pd.DataFrame({"a": [1, 2]}, pd.Index(["x", "y"], pd.ArrowDtype(pa.string()))),
    "equal labels": pd.DataFrame([[1, 2.5, True]], columns=["a", "a", 0]),
    "empty": pd.DataFrame(),
}
_POLARS: Final = pl.DataFrame(
    {
        "text": ["tea", None],
        "kind": pl.Series(["b", "a"], dtype=pl.Categorical),
        "size": pl.Series(["m", None], dtype=pl.Enum(["s", "m", "l"])),
        "lists": [[1.5, float("nan")], None],
        "kinds": pl.Series([["m"], []], dtype=pl.List(pl.Enum(["s", "m"]))),
        "pairs": pl.Series([[1, 2], None], dtype=pl.Array(pl.Int8, 2)),
        "record": [{"a": b"x"}, None],
        "at": [datetime(2024, 1, 2, tzinfo=_BERLIN), None],
        "price": [Decimal("1.5"), None],
        "nothing": [None, None],
    }
)
SAMPLES: Final[dict[str, Any]] = {
    "scalars": SCALARS,
    "containers": {"a": (1, [2, ()]), 7: {1, "b"}, (1, date(2024, 1, 2)): frozenset(), None: {}},
    "arrays": [np.eye(2, dtype="f4"), np.array(5), np.ones(2, "U2,>i2")],
    "series": [_AGES["n"], _AGES["age"].value_counts(), FRAMES["freq"].iloc[0], _AGES.columns],
    "polars": _POLARS,
    "polars series": [_POLARS["size"], pl.Series([1]), _POLARS[["text"]][:0], pl.DataFrame()],
    "arrow": pa.table({"a": [[1], None], "b": ["x", "y"]}),
    **FRAMES,
}
