"""The envelope of a computed value: any bytes come back unchanged, and the chance of a refresh is correct."""

import json
import math

import msgspec
import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec.structs import astuple

from quorumcache.driver.values.envelope import MAGIC, Kind, Present, escape, is_due, present, with_end, wrap

times = st.integers(0, (1 << 62) - 1)
data = st.one_of(st.binary(), st.binary().map(lambda more: MAGIC + more), st.binary().map(lambda m: wrap(m, 1, 1)))


@given(data)
def test_plain_bytes_come_back_whatever_they_begin_with(stored: bytes) -> None:
    assert present(escape(stored)) == Present(Kind.VALUE, stored, 0, 0)


@given(st.none() | data, st.integers(0, 1 << 40), times)
def test_envelopes_round_trip(inside: bytes | None, compute_us: int, until_us: int) -> None:
    held = present(wrap(inside, compute_us, until_us))
    assert astuple(held)[1:] == (
        inside,
        until_us,
        min(compute_us, (1 << 32) - 1),
    )


@given(st.binary().map(lambda more: MAGIC + more))
def test_parsing_any_bytes_gives_a_suffix_of_them_or_no_data(stored: bytes) -> None:
    envelope = present(stored)
    assert envelope.data is None or stored.endswith(envelope.data)


@given(data, times, times)
def test_a_touch_changes_only_the_expiry(inside: bytes, before_us: int, after_us: int) -> None:
    assert with_end(escape(inside), after_us) == (escape(inside), after_us)
    assert present(*with_end(wrap(inside, 7, before_us), after_us)) == Present(Kind.VALUE, inside, after_us, 7)


@given(st.binary().filter(lambda stored: stored[:1] != b"\xc1"), times, times)
def test_fast_paths_may_skip_the_reader_unless_the_first_byte_is_c1(stored: bytes, end_us: int, now_us: int) -> None:
    assert present(stored, end_us, now_us) == Present(Kind.VALUE, stored, end_us, 0)


def test_the_earlier_of_two_ends_counts() -> None:
    assert [present(wrap(b"", 0, 20), end_us).ends_us for end_us in (0, 10, 30)] == [20, 10, 20]
    assert not present(wrap(b"", 0, 20), 0, 20).exists


def test_no_text_json_or_msgpack_begins_like_an_envelope() -> None:
    first = MAGIC[:1]
    with pytest.raises(UnicodeDecodeError):
        first.decode()
    with pytest.raises(json.JSONDecodeError):
        json.loads(first.decode("latin-1"))
    with pytest.raises(msgspec.DecodeError):
        msgspec.msgpack.decode(first)


@given(times, times, st.integers(0, 1 << 32), st.floats(0, 10), st.floats(0, 1, exclude_max=True))
@example((1 << 62) - 256, (1 << 62) - 255, 0, 0.0, 0.0)  # Floats cannot tell these two times apart.
def test_a_refresh_is_due_at_the_expiry_at_the_latest(
    now_us: int, until_us: int, compute_us: int, eagerness: float, chance: float
) -> None:
    due = is_due(now_us, until_us, compute_us, eagerness, chance)
    if not until_us:
        assert not due
    elif now_us >= until_us:
        assert due
    elif not compute_us or not eagerness or not chance:
        assert not due


@pytest.mark.parametrize("eagerness", [0.5, 1.0, 2.0])
def test_the_chance_to_be_due_is_that_of_xfetch(eagerness: float) -> None:
    """The chance of a refresh is exp(-time left / (time to compute * eagerness)), as in the XFetch algorithm."""
    compute_us, left_us, lots = 1_000_000, 700_000, 2000
    due = sum(is_due(0, left_us, compute_us, eagerness, lot / lots) for lot in range(lots))
    assert abs(due / lots - math.exp(-left_us / (compute_us * eagerness))) < 0.002
