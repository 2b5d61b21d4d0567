"""Transactions are strictly serialisable in every run of the small worlds, and not with any of their rules broken."""

import pytest

from sim.base.record import Access
from sim.protocol.checkers.serializability import Expiries, is_serializable
from sim.protocol.mutants import SEARCHED, applied
from sim.protocol.search.transaction_explorer import WORLDS, TransactionExplorer

LARGE = ("same-anchor", "reader-of-new-keys", "three-keys", "two-helpers", "rivals-with-faults")


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.slow] * (name in LARGE)) for name in WORLDS])
def test_every_run_of_a_world_is_strictly_serialisable(name: str) -> None:
    assert TransactionExplorer(WORLDS[name]).run() == []


@pytest.mark.parametrize("name", SEARCHED)
def test_the_search_catches_each_mutant(name: str) -> None:
    with applied(name):
        assert TransactionExplorer(WORLDS[SEARCHED[name].aim["world"]]).run()


@pytest.mark.parametrize(
    ("end_us", "a", "b", "is_valid"),
    [
        (1, b"1", b"1", True),
        (1, None, None, False),
        (9, None, None, True),
        (None, None, None, True),
        (None, b"1", b"1", True),
        (None, b"1", None, False),
    ],
)
def test_the_checker_requires_atomicity_and_real_time_order(
    end_us: int | None, a: bytes | None, b: bytes | None, is_valid: bool
) -> None:
    history = [Access({}, {b"a": b"1", b"b": b"1"}, 0, end_us), Access({b"a": a, b"b": b}, {}, 2, 3)]
    assert is_serializable(history, {}) == is_valid


@pytest.mark.parametrize(("read", "is_valid"), [(None, True), (b"1", False)])
def test_to_delete_an_expired_value_is_only_a_read(read: bytes | None, is_valid: bool) -> None:
    """An unfinished compare-and-set may still replace the value then, but not after a real deletion."""
    history = [
        Access({}, {b"a": b"1"}, 0, 1),
        Access({b"a": b"1"}, {b"a": b"2"}, 2),
        Access({b"a": read}, {b"a": None}, 4, 20),
        Access({b"a": b"2"}, {}, 30, 31),
    ]
    assert is_serializable(history, {}, Expiries({b"1": 10}, 0)) == is_valid
