"""Compares nested values with arrays and tables, and their types."""

from typing import Any

import numpy as np
import pandas as pd
import polars as pl
import polars.testing
import pyarrow as pa


def assert_same(back: Any, value: Any) -> None:
    assert type(back) is type(value)
    if isinstance(value, dict):
        assert_same(list(back.items()), list(value.items()))
    elif isinstance(value, list | tuple):
        for pair in zip(back, value, strict=True):
            assert_same(*pair)
    elif isinstance(value, np.ndarray):
        np.testing.assert_array_equal(back, value, strict=True)
    elif isinstance(value, pd.DataFrame):
        pd.testing.assert_frame_equal(back, value, check_exact=True)
        assert_same(back.attrs, value.attrs)
        assert_same(back.astype(object).values.tolist(), value.astype(object).values.tolist())
    elif isinstance(value, pd.Series):
        assert_same([back.name, back.to_frame()], [value.name, value.to_frame()])
    elif isinstance(value, pd.Index):
        pd.testing.assert_index_equal(back, value, exact=True)
    elif isinstance(value, pl.DataFrame | pl.Series):
        pl.testing.assert_frame_equal(pl.DataFrame(back), pl.DataFrame(value), check_exact=True)
    elif isinstance(value, pa.Table | set | frozenset):
        assert back == value
    else:
        assert repr(back) == repr(value)
