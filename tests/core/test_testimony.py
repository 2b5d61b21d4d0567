"""Testimonies are signed, have a limited size, and expire. Liars alone cannot accuse a node."""

import itertools

import pytest

from quorumcache.core import testimony as t
from quorumcache.core.model import Malformed
from quorumcache.wire.keys import verify
from tests.support.cluster import START_US, configuration_of, key_of
from tests.support.testimonies import claim, signed_claim

FOUR = configuration_of()


@pytest.mark.parametrize(
    ("witnesses", "trusted", "is_accused"),
    [
        (["node 0", "node 1"], [], True),
        (["node 0", "node 0"], [], False),
        (["node 0", "w1", "w2", "w3"], [], False),
        (["w1"], ["w1"], True),
        (["node 0", "w1"], ["w2", "n0"], False),
    ],
)
def test_an_accusation_needs_an_honest_witness(witnesses: list[str], trusted: list[str], is_accused: bool) -> None:
    [case] = t.cases_in(FOUR, map(claim, witnesses), START_US, trusted)
    assert (case.node, case.is_accused) == ("n2", is_accused)


def test_the_liars_of_two_groups_do_not_add_up() -> None:
    wide = configuration_of(nodes=16)
    together = {pair for group in wide.groups.values() for pair in itertools.combinations(group.members, 2)}
    apart = set(itertools.combinations(range(16), 2)) - together
    assert not t.has_correct_node(wide, min(apart))
    assert t.has_correct_node(wide, min(together))


def test_an_accusation_expires_and_testimonies_from_the_future_do_not_count() -> None:
    claims = [claim("node 0"), claim("node 1")]
    assert t.cases_in(FOUR, claims, START_US)[0].lies_count == 10
    [late] = t.cases_in(FOUR, claims, START_US + t.ACCUSATION_LIFE_US - 1)
    assert (late.is_accused, late.lies_count) == (True, 0)
    assert not t.cases_in(FOUR, claims, START_US + t.ACCUSATION_LIFE_US)
    assert not t.cases_in(FOUR, claims, START_US - 2 * t.MINUTE_US)


def test_only_unchanged_testimonies_of_known_keys_count() -> None:
    signed = signed_claim("w1", counts={"found": 3})
    assert t.open_testimony(FOUR, signed, verify) == claim("w1", counts={"found": 3})
    damaged = [signed[:at] + bytes([signed[at] ^ 0x80]) + signed[at + 1 :] for at in range(len(signed))]
    others = [b"", signed[:70], signed + bytes(5000), signed_claim("stranger"), signed_claim("node 0", process=7)]
    for data in (*damaged, *others):
        with pytest.raises(Malformed):
            t.open_testimony(FOUR, data, verify)
    for configuration in (configuration_of(revoked=("w1",)), configuration_of(cluster_id="other")):
        with pytest.raises(Malformed):
            t.open_testimony(configuration, signed, verify)


def test_neither_a_flood_nor_a_replay_removes_a_testimony() -> None:
    board = t.Board(8)
    board.add(claim("w1"), b"honest")
    board.add(claim("w1", None, at_us=START_US - 1), b"replayed")
    for process in range(100):
        board.add(claim("w2", at_us=START_US + 1, process=process), b"%d" % process)
    assert len(board.current(START_US)) == 8
    assert b"honest" in board.current(START_US)
    assert not board.current(START_US + 2 * t.ACCUSATION_LIFE_US)


def test_the_log_counts_the_lies_of_the_last_minute_and_fits_into_a_testimony() -> None:
    log = t.LieLog()
    news = [log.note(bytes(32), t.FALSE_READ, second * 1_000_000, 2) for second in range(100)]
    assert news == [True] + 99 * [False]
    assert [x.count for x in log.accusations(99_000_000)] == [120]
    for node in range(100):
        log.note(bytes([node]) * 32, t.WITHHELD_VALUE, START_US)
    full = t.Testimony(key_of("w1").public, 0, START_US, log.accusations(START_US))
    assert t.open_testimony(FOUR, t.sign_testimony(FOUR, full, key_of("w1").sign), verify) == full
    assert not log.accusations(START_US + t.ACCUSATION_LIFE_US)
