"""The picture of a lab shows the links that the network really has, and `split` sets the one split."""

import pytest

import sim
from sim.lab.picture import figure_of

ALL = ("n0", "n1", "n2", "n3")


def texts_of(lab: sim.Lab) -> list[str]:
    return [text.get_text() for text in figure_of(lab).axes[0].texts]


@pytest.mark.parametrize(
    ("sides", "reached", "result"),
    [
        ("Ada n0 | Bob n1 n2 n3", ALL, "Ada 1"),
        ("Ada reader n0 | Bob n1 n2 n3", ALL[:1], "Unavailable"),
        ("Ada n0 | Bob reader n1 n2 n3", ALL[1:], "Ada 1"),
    ],
)
def test_the_picture_shows_the_readers_side(sides: str, reached: tuple[str, ...], result: str) -> None:
    with sim.Lab() as lab:
        lab.inject(f"partition {sides}")
        assert (lab.links["reader"], lab.vote.result) == (reached, result)
        assert texts_of(lab).count("//") == 4 - len(reached)
        assert ("reaches both sides" in texts_of(lab)) == (reached == ALL)
        lab.verify()
        assert lab.vote.result == result


@pytest.mark.parametrize("sides", ["Ada n0 | Bob n1 n2 n3", "n0 | n1 n2 n3", "Ada n0 | Bob n1"])
def test_split_replaces_an_injected_partition(sides: str) -> None:
    with sim.Lab() as lab:
        lab.inject(f"partition {sides}")
        lab.split("n1", "n2", "n3")
        assert (lab.links, lab.link_faults) == ({"Ada": ALL[:1], "Bob": ALL[1:], "reader": ALL[:1]}, [])
        lab.inject(f"partition {sides}")
        lab.split()
        assert (set(lab.links.values()), lab.link_faults) == ({ALL}, [])


def test_the_ticks_follow_an_injected_partition_and_do_not_change_it() -> None:
    with sim.Lab() as lab:
        lab._ipython_display_()
        lab.inject("partition Ada n0 | Bob n1 n2 n3")
        assert [row[-1].value for row in lab._panel._rows.values()] == [False, True, True, True]
        assert lab.links["reader"] == ALL
        lab._panel._rows["n1"][-1].value = False
        assert lab.links["Bob"] == ALL[2:]


def test_split_refuses_two_lists() -> None:
    with sim.Lab() as lab, pytest.raises(sim.BadSetting, match="only the nodes on Bob's side"):
        lab.split(["n0"], ["n1", "n2", "n3"])
