"""A key template keeps arguments apart although their text is shortened or rounded, or refuses them."""

from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest

from quorumcache.client.loaders.function_keys import FunctionKeys, Known
from quorumcache.errors import Misuse

numpy = pytest.importorskip("numpy")


@dataclass
class Batch:
    numbers: Any


def key_of(value: Any) -> str | bytes:
    return FunctionKeys(lambda value: None, "total:{value}", Known()).key_of((value,), {})


@pytest.mark.parametrize("wrap", [lambda array: array, lambda array: [array], lambda array: {"a": array}, Batch])
def test_arrays_with_the_same_text_get_different_keys(wrap: Any) -> None:
    zeros, other = numpy.zeros(2000, int), numpy.zeros(2000, int)
    other[1000] = 7
    for one, two in ((zeros, other), (numpy.array([0.1]), numpy.array([0.1 + 1e-12]))):
        assert str(wrap(one)) == str(wrap(two))
        assert key_of(wrap(one)) == key_of(wrap(one.copy())) != key_of(wrap(two))


def test_other_shortened_text_is_refused() -> None:
    with pytest.raises(Misuse, match="shortened text"):
        key_of(pytest.importorskip("pandas").Series(range(2000)))


@pytest.mark.parametrize(
    "value", ["so...", ["so..."], SimpleNamespace(text="so..."), numpy.arange(3), numpy.float64(1)]
)
def test_exact_text_is_the_key_itself(value: Any) -> None:
    assert key_of(value) == f"total:{value}"
