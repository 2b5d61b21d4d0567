"""The page that steps through a run has every message, lie and loss of the run."""

import json
import re
from pathlib import Path

import pytest
from matplotlib import pyplot

import sim
from quorumcache.core import messages as m
from sim.study.stepper import steps
from sim.study.stepper.contents import Contents
from sim.study.stepper.page import html_of
from sim.study.stepper.steps import Step, story_of
from tests.sim.study.manual import examples_of

LYING = sim.SimConfig(
    operations=30,
    keys=1,
    liars=1,
    byzantine_writers=0,
    lies=("stale", "silent"),
    features=("crash", "loss", "duplication"),
    faults=4,
)


@pytest.fixture(scope="module")
def run() -> sim.Study:
    return sim.run(LYING, 3)


def messages_in(story: steps.Story) -> list[Step]:
    return [step for step in story.steps if step.kind in ("request", "reply")]


def test_each_message_lie_and_loss_is_a_step(run: sim.Study) -> None:
    story = story_of(run.raw)
    table = run.messages[run.messages["arrived_us"].fillna(0) <= run.raw.end_us - run.raw.start_us]
    shown = messages_in(story)
    assert sorted(step.sent_us for step in shown) == sorted(table["sent_us"])
    assert sum("The network loses" in step.text for step in shown) == table["lost"].sum() > 0
    assert all(step.lost == ("loses" in step.text or "is down" in step.text) for step in shown)
    told = {(step.sent_us if step.kind == "reply" else step.time_us, step.lie) for step in story.steps if step.lie}
    assert told == set(zip(run.lies["time_us"], run.lies["lie"], strict=True))
    assert [step.time_us for step in story.steps] == sorted(step.time_us for step in story.steps)
    assert any("The honest answer was ReadReply" in step.text for step in shown if step.lie == "stale")
    assert sum(step.label.startswith("end of crash") for step in story.steps) == len(run.faults) > 0
    write = next(op for op in run.raw.ops if op.kind == "write" and op.outcome == "ok")
    own = [step for step in story.steps if write.id in step.ops]
    assert own[0].kind == "begin"
    assert f"Commit key 0 = “{write.value.decode()}”" in {step.label for step in own}


def test_a_stale_read_is_not_titled_ok() -> None:
    calls = [sim.Call(0.1, "write", "k"), sim.Call(0.3, "write", "k"), sim.Call(0.6, "read", "k")]
    lies = "; ".join(f"at 0.5 s let n{node} lie stale" for node in range(4))
    checkers = [checker for checker in sim.CHECKERS if checker.name == "freshness"]
    stale = sim.run(
        clients=1, workload=lambda draw: calls, timeline=f"{lies}; at 1 s end", checkers=checkers, beyond_f=True
    )
    endings = [title.rpartition(": ")[2] for title in story_of(stale.raw).operations.values()]
    assert endings == ["ok", "ok", "violates freshness"]
    assert stale.plot_messages(2).get_title("left") == "operation 2: read, violates freshness"
    pyplot.close("all")


def test_a_long_run_shows_its_last_messages_and_says_so(run: sim.Study, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(steps, "STEPPED_MESSAGES_MAX", 50)
    story = story_of(run.raw)
    assert len(messages_in(story)) == 50
    assert story.facts[1].startswith(f"50 of {run.raw.message_count:,} messages")
    assert set(story.operations) == {number for step in story.steps for number in step.ops}


@pytest.mark.parametrize(("start_ms", "end_ms"), [(-1, None), (5, 4), (float("nan"), None), (float("inf"), None)])
def test_a_time_without_messages_is_refused(run: sim.Study, start_ms: float, end_ms: float | None) -> None:
    with pytest.raises(sim.BadSetting, match=r"start_ms|no message in that time"):
        story_of(run.raw, start_ms, end_ms)


def test_malformed_contents_are_described_as_such() -> None:
    describe = Contents().of
    assert describe(m.Prepare(1, b"", b"", b"", b"", [b"no header"])) == "a malformed header"
    assert describe(m.Read(1, b"", [b""] * 9)) == "a malformed key, " * 4 + "…"
    assert describe(m.ReadReply(1, 0, b"\xab" * 33, [b"odd"])) == "digest ababab, digest ab"
    assert describe(m.CommitReply(1, 0, bytes([0, 77]), [])) == "OK, code 77"


@pytest.mark.thorough
@pytest.mark.parametrize(
    "feature", ["types", "exact", "primary", "epochs", "repair", "transactions", "forgery", "watch"]
)
def test_runs_with_each_kind_of_key_and_attack_have_a_page(feature: str) -> None:
    run = sim.run(sim.SimConfig(operations=30, also=(feature,), liars=1, byzantine_writers=1), 1)
    story = story_of(run.raw, end_ms=2000)
    assert max(step.time_us for step in story.steps) <= 2_000_000
    assert {step.source for step in story.steps if step.lie} <= set(story.liars)
    assert any(step.ops for step in messages_in(story))


@pytest.mark.thorough
@pytest.mark.parametrize("page", ["reference/simulator.md: Figures", "simulator/notebooks.md"])
def test_the_examples_of_the_manual_run(page: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    examples = examples_of(page)
    monkeypatch.chdir(tmp_path)
    for example in examples:
        exec(example, {})
        pyplot.close("all")
        assert all((tmp_path / name).stat().st_size for name in re.findall(r'"(\w+\.\w+)"', example))


def test_texts_of_the_run_cannot_end_the_script_element() -> None:
    key = "</script><!--<script>"
    run = sim.run(timeline="at 0.1 s end", workload=lambda _: [sim.Call(0, "write", key)])
    story = story_of(run.raw, end_ms=50)
    data = html_of(story).partition('type="application/json">')[2].partition("</script>")[0]
    assert "<" not in data
    assert json.loads(data)["steps"][0]["label"] == f"write {key} = “0 by 0”"
