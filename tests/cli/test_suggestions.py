"""A command that the program suggests can be pasted into a shell, whatever its paths contain."""

import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from quorumcache.cli.app import app


def test_suggested_commands_quote_their_paths(tmp_path: Path) -> None:
    def suggested(*arguments: str) -> list[str]:
        result = CliRunner().invoke(app, arguments)
        assert result.exit_code == 0, result.output
        return shlex.split(result.stdout[result.stdout.rindex("quorumcache ") :])

    directory = str(tmp_path / "Ada's [red] cluster")
    assert directory in suggested("init", directory)
    assert f"{directory}/next.toml" in suggested("admin", "add-namespace", "extra", "--cluster", directory)


@pytest.mark.parametrize(("theirs", "ours"), [("put", "set"), ("ls", "keys"), ("snapshot", "backup")])
def test_a_command_of_another_store_names_ours(theirs: str, ours: str) -> None:
    result = CliRunner().invoke(app, [theirs])
    assert result.exit_code == 2
    assert f"Did you mean '{ours}'?" in result.output
