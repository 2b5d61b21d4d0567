"""The check of `make check` for the client's core."""

from tests.support.structure import reaches_core


def test_only_code_counts_as_a_use_of_the_core() -> None:
    assert reaches_core("client.engine._core.read(slot)")
    assert not reaches_core("engine.submit(request)  # Not engine._core.")
