"""The picture of a history tells the truth."""

import asyncio

import pytest

import sim

pyplot = pytest.importorskip("matplotlib.pyplot")
plot_history = pytest.importorskip("sim.study.history_plot").plot_history


@pytest.fixture(autouse=True)
def _close_figures():
    yield
    pyplot.close("all")


def labels(ax):
    return [" ".join(text.get_text().split()) for text in ax.texts]


def test_the_picture_has_a_lost_add_a_lasting_liar_a_counters_change_and_a_whole_conflict():
    async def program(cluster):
        ada, bob = [await cluster.client(name, serializer="json") for name in ("ada", "bob")]
        await ada.counter("stock").add(-1)
        for client in (ada, bob):
            await client.namespace("exact").add("seat", "mine")
        carts = ["tea", "green apples", "a large bag of flour"], ["bread", "milk", "eggs", "butter"]
        await asyncio.gather(ada.siblings("cart").write(carts[0]), bob.siblings("cart").write(carts[1]))
        await bob.siblings("cart", merge=max).value()

    shown = labels(sim.run(program=program, writers=["ada", "bob"], faults=0, lies={"n3": "forged-value"}).plot())
    assert {"add -1 to counters/stock", "write exact/seat: no change", "let n3 lie forged-value"} <= set(shown)
    (read,) = [label for label in shown if label.startswith("read")]
    assert "flour" in read
    assert "butter" in read


def test_one_key_of_a_long_run_has_its_values():
    run = sim.run(faults=0, keys=2, operations=200, clients=2)
    ax = run.plot(key="key 1")
    assert len(labels(ax)) == 80
    assert all("key 1 = " in label for label in labels(ax))
    assert ax.get_title(loc="left").endswith("on key 1")
    with pytest.raises(sim.BadSetting, match="no call has used the key 'cart'"):
        run.plot(key="cart")


def test_the_axes_of_a_sweep_have_words_and_units():
    table = sim.sweep({"liars": [[], ["n0"]]}, [0], faults=0, operations=40, jobs=1, progress=False)
    ax = sim.plot_sweep(table, "liars", "write_p50_ms")
    assert ax.get_ylabel() == "write median latency (ms)"
    assert [tick.get_text() for tick in ax.get_xticklabels()] == ["none", "n0"]


def test_a_write_with_an_unknown_outcome_goes_on_as_a_line_while_it_can_still_win():
    first = {"client": 0, "namespace": "default", "key": "k", "field": ""}
    first |= {"kind": "write", "value": "v", "outcome": "unknown"}
    ops = [first | {"id": 0, "start_us": 0, "end_us": 500_000}]
    ops += [first | {"id": n, "start_us": n * 10**6, "end_us": n * 10**6 + 1, "outcome": "ok"} for n in range(1, 50)]
    ax = plot_history(ops, [], {}, {}, late_s=12)
    assert [list(line.get_ydata()) for line in ax.lines if line.get_label() == "can still win"] == [[0.5, 12.5]]
    assert "can still win" in [text.get_text() for text in ax.get_legend().get_texts()]
