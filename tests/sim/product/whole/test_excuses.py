"""The workload `whole` allows the documented limits, and nothing beside them."""

import pytest

from sim.product.whole.unused_pages import UnusedPage


@pytest.mark.parametrize(
    ("value_writer", "sweeper", "setbacks_us", "may_stay"),
    [
        (b"bob", b"ada", {b"ada": 11}, True),
        (b"bob", b"ada", {}, False),
        (b"bob", b"ada", {b"ada": 9}, False),
        (b"bob", b"ada", {b"bob": 11}, False),
        (b"bob", b"bob", {b"ada": 11}, False),
        (b"ada", b"bob", {b"ada": 11}, False),
    ],
    ids=["stranded", "no fault", "earlier fault", "fault of another", "value of the sweeper", "value of its writer"],
)
def test_a_page_may_stay_only_beside_a_foreign_value_after_a_setback(value_writer, sweeper, setbacks_us, may_stay):
    assert UnusedPage(b"ada", 10, value_writer).is_stranded(sweeper, setbacks_us) is may_stay
