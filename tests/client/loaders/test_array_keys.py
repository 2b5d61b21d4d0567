"""Arrays and DataFrames count by content, type, shape and labels (docs/reference/loaders.md)."""

from collections import OrderedDict
from typing import Any

import numpy as np
import pandas as pd
import pytest

from quorumcache.client.loaders.description import Description
from quorumcache.client.loaders.function_keys import FunctionKeys
from quorumcache.errors import Misuse


def key_of(value: Any) -> object:
    return FunctionKeys(lambda argument: None, None, OrderedDict()).key_of((value,), {})


def different_values() -> list[Any]:
    numbers = np.arange(4)
    times = pd.to_datetime([0, 1, 2, 3])
    columns = [
        *(numbers, numbers + 1, numbers.astype("uint64"), numbers.astype("datetime64[s]"), list("abcd"), list("abce")),
        *(pd.array([1, 2, 3, None]), pd.array([1, 2, 3, 0]), [1, "a", None, pd.NA], [1, "a", None, None]),
        *(pd.Categorical(list("abab"), ordered=order) for order in (True, False)),
        *(times, times.tz_localize("UTC"), times.tz_localize("UTC").tz_convert("Asia/Tokyo"), times.to_period("D")),
    ]
    labels = [pd.Index([1, 2, 3, 4]), pd.RangeIndex(4, name="n"), pd.MultiIndex.from_arrays([numbers, numbers])]
    return [
        *(numbers, numbers.reshape(2, 2), numbers.reshape(2, 2).T, numbers.view("float64"), [numbers], [0, 1, 2, 3]),
        *(np.arange(10_000) == at for at in (5000, 5001)),
        *(np.zeros(2, [(name, "i4")]) for name in "ab"),
        *(pd.DataFrame({"a": column}) for column in columns),
        *(pd.DataFrame({"a": numbers}, index=index) for index in labels),
        *(pd.DataFrame({"b": numbers}), pd.Series(numbers), pd.Series(numbers, name="a"), pd.Index(numbers)),
    ]


def test_only_equal_arrays_and_tables_share_a_key() -> None:
    keys = [key_of(value) for value in different_values()]
    assert len(set(keys)) == len(keys)
    assert keys == [key_of(value) for value in different_values()]
    square = np.arange(4).reshape(2, 2)
    assert key_of(np.asfortranarray(square)) == key_of(square)


@pytest.mark.parametrize("value", [np.array([object()]), pd.DataFrame({"a": [object()]}), np.ma.array([1])])
def test_an_array_with_other_objects_or_a_mask_is_refused(value: Any) -> None:
    with pytest.raises(Misuse, match=r"holds a object|MaskedArray"):
        key_of(value)


def test_an_array_as_a_default_is_no_part_of_the_key() -> None:
    keys = {FunctionKeys(lambda a=array: None, None, OrderedDict()).key_of((), {}) for array in np.eye(2)}
    assert len(keys) == 1


def test_cells_have_the_forms_and_the_details_of_the_items_of_a_list() -> None:
    cells = [1, 2, (3,), "a", "b", None, 4, 1 << 64, True, 1.5, -(1 << 63), (5,), b"x", np.int8(6)]
    of_array, of_list = Description(), Description()
    assert of_array.form_of(np.fromiter(cells, object))[-1] == of_list.form_of(cells)[-1]
    assert of_array.details == of_list.details != []


@pytest.mark.parametrize("kind", ["str", "Int64"])
def test_plain_cells_are_not_described_one_by_one(kind: str, monkeypatch: pytest.MonkeyPatch) -> None:
    form_of, values = Description.form_of, []
    monkeypatch.setattr(Description, "form_of", lambda *given, **more: values.append(0) or form_of(*given, **more))
    key_of(pd.DataFrame({"x": pd.Series(range(1000)).astype(kind)}))
    assert 0 < len(values) < 20
