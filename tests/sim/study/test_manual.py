"""The examples of the simulator's manual run as they are printed, and their assertions hold."""

import re
import sys
from pathlib import Path
from typing import Any

import pytest

import sim
from sim.__main__ import main
from tests.sim.study.manual import examples_of
from tests.support.user_program import run_program

DOCS = Path(__file__).resolve().parents[3] / "docs"


def run_page(name: str, folder: Path, monkeypatch: pytest.MonkeyPatch) -> dict[str, object]:
    """Run the examples of a page or a section as the script `example` in `folder`, and return its global values."""
    examples = examples_of(name)
    script = folder / "example"
    script.write_text("\n".join(examples), encoding="utf-8")
    monkeypatch.chdir(folder)
    monkeypatch.setattr(sys, "path", [str(DOCS.parent), *sys.path])
    # With runpy, the page would be the main module, and each child process would run it again.
    values: dict[str, object] = {"__name__": "__main__"}
    exec(compile(script.read_text(encoding="utf-8"), script, "exec"), values)
    return values


@pytest.mark.thorough
def test_own_experiments(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.cpu_count", lambda: 1)  # One worker is enough.
    table = run_page("simulator/own-parts.md", tmp_path, monkeypatch)["table"].query("lies == 'deny'")
    assert table.groupby("liars")["violations"].min().to_dict() == {1: 0, 3: 1}
    assert main(["replay", "attack.csv"]) == 2
    assert main(["replay", "attack.csv", "--code", "example"]) == 0


@pytest.mark.slow
def test_colliding_writers_and_the_costs_of_a_write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    page = (DOCS / "simulator/runs.md").read_text(encoding="utf-8").partition("## Writers that collide")[2]
    monkeypatch.chdir(tmp_path)
    values: dict[str, Any] = {"sim": sim}
    exec("\n".join(re.findall(r"(?ms)^```python\n(.*?)^```$", page)), values)
    for (key_type, writers), share in values["lost"].groupby(["key_type", "writers"]).lost_update_share.mean().items():
        kept = {"plain": 1, "map": 8 * (1 - (7 / 8) ** writers)}.get(key_type, writers)
        assert share == pytest.approx(1 - kept / writers, abs=0.07 if key_type == "map" else 1e-9)
    nodes = values["per_write"].drop("client 0")[["messages_received", "messages_sent", "signatures"]]
    assert nodes.to_numpy().tolist() == [[2, 2, 1]] * 7


@pytest.mark.thorough
def test_variants(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    table = run_page("simulator/variants.md", tmp_path, monkeypatch)["table"]
    assert list(table["answers"]) == [2, 3]
    assert table["read_p50_ms"][0] < table["read_p50_ms"][1]


@pytest.mark.thorough
def test_timelines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    played = run_page("reference/simulator-timelines.md", tmp_path, monkeypatch)["played"]
    assert list(played.faults["kind"]) == ["cut", "cut", "lie"]


@pytest.mark.thorough
def test_fault_injection(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    seen = run_page("simulator/fault-injection.md", tmp_path, monkeypatch)["seen"]
    assert list(seen.faults["kind"]) == ["lie", "kill", "split", "slow", "slow"]


@pytest.mark.thorough
def test_sizing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    few, many = run_page("reference/simulator-sizing.md", tmp_path, monkeypatch)["table"]["value"]
    assert few < many


@pytest.mark.thorough
def test_description(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_page("reference/simulator.md: Describe a run", tmp_path, monkeypatch)["run"].value == 3


@pytest.mark.thorough
def test_replay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    run_page("reference/simulator.md: Replay", tmp_path, monkeypatch)
    assert main(["replay", "table.csv"]) == 0
    assert capsys.readouterr().out in (DOCS / "reference/simulator.md").read_text(encoding="utf-8")


@pytest.mark.thorough
def test_the_payment_fails_until_it_has_a_receipt() -> None:
    page = (DOCS / "simulator/your-program.md").read_text(encoding="utf-8")
    (program, mend, _), values = re.findall(r"(?ms)^```python\n(.*?)^```$", page), {"__name__": "test_pay"}
    exec(program, values)
    with pytest.raises(AssertionError, match="One fault is enough"):
        values["test_an_order_is_paid_once"]()
    exec(mend, values)
    values["sim"].check(values["pay"], range(8))


@pytest.mark.thorough
def test_the_django_view_loses_a_mail_until_it_sends_first(tmp_path: Path) -> None:
    page = (DOCS / "simulator/your-program.md").read_text(encoding="utf-8")
    example = re.findall(r"(?ms)^```python\n(.*?)^```$", page)[-1]
    mended = re.sub(r"( +cache.set.*\n)(.*\n)", r"\2\1", example)
    script = f"""
        import sim
        from django.conf import settings
        settings.configure(CACHES={{"default": {{"BACKEND": "quorumcache.frameworks.django.QuorumCache"}}}})
        exec({example!r})
        try:
            test_a_new_user_gets_a_mail()
        except AssertionError as error:
            say(str(error))
        exec({mended!r})
        say(len(sim.check(sign_up, range(5))))
    """
    report, passed = run_program(tmp_path, script)  # A process can configure Django only once.
    assert "is killed with its process" in report
    assert "the mail is lost" in report
    assert passed == 5
