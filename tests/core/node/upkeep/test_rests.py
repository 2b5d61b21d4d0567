"""A shard whose reports are useless rests, but never for longer than a minute (§7, recovery rule 10)."""

import pytest

from quorumcache.core.node.upkeep.rests import Rests
from tests.support.steps import S


@pytest.mark.parametrize(
    ("first_s", "expected_s"), [(10, [0, 10, 20, 40, 60, 60]), (1, [0, 1, 2, 4, 6, 6]), (100, [0, *[60] * 5])]
)
def test_rests_double_up_to_their_limit(first_s: int, expected_s: list[int]) -> None:
    rests = Rests(first_s * S)
    for rest_s in expected_s:
        rests.note_useless(7, 0)
        assert (rests.end_us(7), rests.end_us(8)) == (rest_s * S, 0)
    rests.note_useful(7)
    rests.note_useless(7, 0)
    assert rests.end_us(7) == 0


def test_only_the_first_return_of_a_peer_ends_a_rest() -> None:
    rests = Rests(10 * S)
    for peer, end_us in ((1, 0), (2, 0), (1, 10 * S)):
        rests.note_useless(7, 0)
        rests.note_useless(7, 0)
        rests.note_return(peer)
        assert rests.end_us(7) == end_us
