"""The command writes the seeds that it finds, and reports each mutant without one."""

import tomllib
from pathlib import Path

import pytest

from tests.sim.likely_seeds import LISTINGS, Listing, main


def find(name: str, first: int) -> int | None:
    return {"same": first, "moved": first + 2, "usual": 1, "hidden": None}[name]


def test_found_seeds_are_written_and_any_other_mutant_fails_the_command(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "seeds.toml"
    path.write_text("same = 7\nmoved = 3\nusual = 5\nhidden = 9\nremoved = 4\n")
    monkeypatch.setitem(LISTINGS, "protocol", Listing(path, ["same", "moved", "usual", "hidden", "broken"], find, 1))
    assert main(["protocol"]) == 1
    assert tomllib.loads(path.read_text()) == {"same": 7, "moved": 5, "hidden": 9}
    assert {"hidden: no seed catches it", "broken: KeyError('broken')"} <= set(capsys.readouterr().out.splitlines())
    assert main(["same"]) == 0
    with pytest.raises(SystemExit, match="2"):
        main(["removed"])
