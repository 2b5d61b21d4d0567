"""A key template keeps arguments apart although their text is shortened or rounded, or refuses them."""

from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import pytest
from pydantic import SecretStr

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


class _Lazy:
    """Stands for a lazy frame or a sparse matrix, whose libraries the tests do not need."""

    __module__ = "polars.lazyframe.frame"

    def __str__(self) -> str:
        return "a plan"

    __repr__ = __str__


class _Row:
    def __repr__(self) -> str:
        return "<Row>"


@dataclass
class _Login:
    session: object = field(default=_Row(), repr=False)


@pytest.mark.parametrize("value", [_Lazy(), [_Lazy()], numpy.ma.array([1]), _Row(), _Login(), SecretStr("word")])
def test_an_argument_whose_text_may_be_that_of_another_is_refused(value: Any) -> None:
    with pytest.raises(Misuse, match="cannot tell one value from another"):
        key_of(value)


def test_a_table_is_hashed_whatever_its_text_shows() -> None:
    pandas = pytest.importorskip("pandas")
    one, other = (pandas.Series([5, 1], index=[label, 2.0]) for label in (48.8583701, 48.8583704))
    with pandas.option_context("display.max_rows", 1):
        narrow = key_of(one)
    assert narrow == key_of(one.copy()) != key_of(other)


def test_the_key_of_an_array_stays_that_of_older_workers() -> None:
    assert key_of(numpy.array([0.5])) == "total:[0.5]#532add01c6fd38de7b23dbac61549398"


@pytest.mark.parametrize(
    "value", ["so...", ["so..."], SimpleNamespace(text="so..."), numpy.arange(3), numpy.float64(1)]
)
def test_exact_text_is_the_key_itself(value: Any) -> None:
    assert key_of(value) == f"total:{value}"
