"""The serializers "numpy" and "arrow" give equal values back, and let no writer run code or take much memory."""

import io
import json
import warnings
from typing import Any

import numpy as np
import pandas as pd
import pyarrow as pa
import pytest
from numpy._core._rational_tests import rational

from quorumcache.driver.values.serializers import serializer_of
from quorumcache.errors import InvalidValue

NUMPY, ARROW = serializer_of("numpy"), serializer_of("arrow")
FRAME = pd.DataFrame(
    {
        "price": [1.5, np.nan],
        "name": ["tea", None],
        "kind": pd.Categorical(["a", "b"]),
        "count": pd.array([1, None]),
        "at": pd.to_datetime([0, 1], utc=True),
        "day": pd.period_range("2020", periods=2, freq="D"),
    },
    index=pd.Index([7, 3], name="id"),
)


def stream_of(table: pa.Table, **options: Any) -> bytes:
    sink = io.BytesIO()
    with pa.ipc.new_stream(sink, table.schema, options=pa.ipc.IpcWriteOptions(**options)) as writer:
        writer.write_table(table)
    return sink.getvalue()


def as_frame(column: pa.Array, model: list[Any]) -> bytes:
    """Return the bytes of a DataFrame whose description is that of the column `model`."""
    metadata = pa.ipc.open_stream(ARROW.dumps(pd.DataFrame({"a": model}))).schema.metadata
    return stream_of(pa.table({"a": column}, metadata=metadata))


@pytest.mark.parametrize(
    "array",
    [np.eye(3, 2).T, np.arange(9)[::2], np.array(5.0), np.zeros((0, 3)), np.ones(2, "U2,>i2"), np.array([1], "M8[s]")],
)
def test_an_array_comes_back_equal_and_can_be_changed(array: np.ndarray) -> None:
    back = NUMPY.loads(data := NUMPY.dumps(array))
    np.testing.assert_array_equal(back, array, strict=True)
    np.testing.assert_array_equal(np.load(io.BytesIO(data)), array, strict=True)
    assert back.flags.writeable


@pytest.mark.parametrize("value", [[1], np.float64(1), np.ma.array([1]), np.array([None]), np.ones(1, [("价", "i1")])])
def test_what_would_not_come_back_as_the_same_array_is_refused(value: Any) -> None:
    with pytest.raises(InvalidValue):
        NUMPY.dumps(value)


@pytest.mark.parametrize("dtype", [rational, [("a", rational)], [("a", np.dtype("i4", metadata={"unit": "m"}), 2)]])
def test_a_type_that_the_format_cannot_name_is_refused(dtype: Any) -> None:
    """The types of other packages, such as bfloat16, would come back as raw bytes."""
    with pytest.raises(InvalidValue, match="would not come back equal"):
        NUMPY.dumps(np.zeros(1, dtype))


def test_storing_an_array_does_not_turn_the_warnings_of_other_threads_into_errors(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    write_header = np.lib.format.write_array_header_1_0
    during = []

    def note_filters(*args: Any, **kwargs: Any) -> None:
        during.append(warnings.filters)
        write_header(*args, **kwargs)

    monkeypatch.setattr(np.lib.format, "write_array_header_1_0", note_filters)
    NUMPY.dumps(np.zeros(1, [("a", "i1")]))  # The header of a type with fields is never remembered.
    assert during[0] is warnings.filters


def test_an_array_with_a_pickle_or_a_false_size_is_not_read() -> None:
    np.save(pickled := io.BytesIO(), np.array([print]), allow_pickle=True)
    huge = NUMPY.dumps(np.zeros(1)).replace(b"(1,), }" + b" " * 12, b"(1000000000000,), }")
    for data in (pickled.getvalue(), huge, b"", NUMPY.dumps(np.zeros(2))[:-1]):
        with pytest.raises(InvalidValue, match="is no array"):
            NUMPY.loads(data)


@pytest.mark.parametrize(
    "frame", [FRAME, FRAME[["price"]][:0], pd.DataFrame(), pd.DataFrame(np.eye(2)), FRAME.set_index("name")]
)
def test_a_dataframe_comes_back_equal(frame: pd.DataFrame) -> None:
    pd.testing.assert_frame_equal(ARROW.loads(ARROW.dumps(frame)), frame)


def test_a_table_comes_back_as_a_table() -> None:
    table = pa.concat_tables(
        [pa.table({"a": [[1], []], "b": pa.array([name, "z"]).dictionary_encode()}) for name in "xy"]
    )
    assert ARROW.loads(ARROW.dumps(table)).to_pydict() == table.to_pydict()


@pytest.mark.parametrize("cells", [["secret", object()], [[print], None]])
def test_a_dataframe_that_would_change_is_refused_without_showing_its_cells(cells: list[Any]) -> None:
    with pytest.raises(InvalidValue, match=r"value\['a'\].* cannot be stored") as refused:
        ARROW.dumps(pd.DataFrame({"a": cells}))
    assert "secret" not in str(refused.value)


def test_few_bytes_that_stand_for_a_huge_table_are_not_read() -> None:
    repeated = pa.DictionaryArray.from_arrays(np.zeros(1000, "int8"), ["x" * 1000])
    for data, why in (
        (stream_of(pa.table({"a": np.zeros(100_000)}), compression="zstd"), "compressed"),
        (stream_of(pa.table({"a": repeated}), compression="lz4"), "compressed"),
        (as_frame(pa.Array.from_buffers(pa.null(), 1 << 30, [None]), [1]), "empty cells"),
        (as_frame(repeated, ["text"]), "has the type"),
        (b"no table", "no table"),
    ):
        with pytest.raises(InvalidValue, match=why):
            ARROW.loads(data)


@pytest.mark.parametrize("member", ["numpy_type", "pandas_type"])
@pytest.mark.parametrize("name", ["U1000000", "S", "Sparse[S1000000]"])
def test_labels_of_a_type_with_any_width_are_not_read(member: str, name: str) -> None:
    table = pa.ipc.open_stream(ARROW.dumps(FRAME)).read_all()
    description = table.schema.pandas_metadata
    description["column_indexes"][0][member] = name
    table = table.replace_schema_metadata({**table.schema.metadata, b"pandas": json.dumps(description)})
    with pytest.raises(InvalidValue, match="labels have the type"):
        ARROW.loads(stream_of(table))


@pytest.mark.parametrize(
    "labels",
    [
        [1, 2],
        [0.5, 1.5],
        [1j, 2j],
        [b"a", b"b"],
        pd.date_range("2020", periods=2, tz="UTC"),
        [["a", "b"], [1, 2]],
        pd.Index(["a", "b"], dtype=pd.ArrowDtype(pa.large_string())),
        pd.Index([0.5, 1.5], dtype="double[pyarrow]"),
    ],
)
def test_the_labels_of_columns_keep_their_type(labels: Any) -> None:
    frame = pd.DataFrame(np.eye(2), columns=labels)
    assert ARROW.loads(ARROW.dumps(frame)).columns.equals(frame.columns)
