"""The serializer "arrow": a table in Arrow's streaming format, without pickle. pyarrow is imported on first use."""

import sys
from contextlib import suppress
from typing import Any

from quorumcache.driver.values.data import MAGIC, DataSerializer
from quorumcache.driver.values.interrupts import is_interrupt
from quorumcache.driver.values.tables import (
    CellBudget,
    WouldChange,
    require_pyarrow,
    stream_of_frame,
    stream_of_table,
    value_in_stream,
)
from quorumcache.errors import InvalidValue


class ArrowSerializer:
    """Values are pyarrow's tables or pandas' DataFrames, and come back as the same type.

    If Arrow would change a DataFrame, such as one with lists in its cells, it gets the format of the serializer "data".
    """

    def __init__(self) -> None:
        require_pyarrow()

    def dumps(self, value: Any) -> bytes:
        if _is_frame(value):
            with suppress(WouldChange):
                return stream_of_frame(value)
            return DataSerializer().dumps(value)
        if not isinstance(value, require_pyarrow().Table):
            raise InvalidValue(
                f'a value of type {type(value).__name__}, where the serializer "arrow" expects a DataFrame of pandas '
                'or a pyarrow.Table: convert it, or use serializer="data"'
            )
        return stream_of_table(value)

    def loads(self, data: bytes) -> Any:
        try:
            if not data.startswith(MAGIC):
                return value_in_stream(data, CellBudget(len(data)))
            if not _is_frame(frame := DataSerializer().loads(data)):
                raise ValueError(f"it is a {type(frame).__name__}")
        except Exception as error:  # pandas follows the writer's metadata, and has many kinds of error.
            if is_interrupt(error):
                raise
            raise InvalidValue(f"the stored value is no table: another serializer wrote it? ({error!s:.200})") from None
        return frame


def _is_frame(value: Any) -> bool:
    pandas = sys.modules.get("pandas")
    return pandas is not None and type(value) is pandas.DataFrame
