"""The checks of `make check` for long conditions and the client's core."""

import ast

import pytest

from tests.support.structure import long_conditions, reaches_core


@pytest.mark.parametrize(
    ("code", "count"), [("a and b", 0), ("a and not (b or c)", 1), ("x = a or b or (c and d and e)", 1)]
)
def test_a_condition_of_three_terms_counts_once_however_it_is_nested(code: str, count: int) -> None:
    assert len(long_conditions(ast.parse(code))) == count


def test_only_code_counts_as_a_use_of_the_core() -> None:
    assert reaches_core("client.engine._core.read(slot)")
    assert not reaches_core("engine.submit(request)  # Not engine._core.")
