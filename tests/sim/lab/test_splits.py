"""The picture of a lab shows the links that the network really has, and `split` sets the one split."""

import pytest

import sim
from sim.lab.picture import figure_of
from sim.lab.vote import Answer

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


@pytest.mark.parametrize("kind", ["siblings", "counter"])
def test_the_reader_gets_a_value_as_soon_as_its_side_has_three_nodes_again(kind: str) -> None:
    with sim.Lab() as lab:
        lab.use(kind)
        for with_bob in (["n0"], ["n0", "n2"], ["n0", "n2", "n3"]):
            lab.split(with_bob)
            lab.collide()
        lab.split("n0", "n2")
        assert lab.vote.has_failed
        lab.split("n0")
        assert (lab.vote.has_failed, lab.vote.is_wrong) == (False, False)


@pytest.mark.parametrize("count", [2, 3, 5, 12])
def test_long_siblings_stay_in_their_places(count: int) -> None:
    long = " + ".join(f"Bob {number + 10}" for number in range(count))
    with sim.Lab() as lab:
        answers = dict.fromkeys(ALL, Answer(long, "", "agrees"))
        lab._vote = lab.vote._replace(answers=answers, result=long, right=long, is_wrong=True)
        lab._meanings["plain"].learn = lambda program: long
        figure = figure_of(lab)
    figure.draw_without_rendering()
    (ax,) = figure.axes
    boxes = [
        text.get_window_extent().transformed(ax.transData.inverted())
        for text in ax.texts
        if "Bob 10" in text.get_text()
    ]
    assert len(boxes) == 4 + 4 + 2
    for box in boxes:
        assert any(left < box.x0 and box.x1 < right for left, right in ((200, 410), (410, 650), (706, 876)))
