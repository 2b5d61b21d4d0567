"""A command that the program suggests can be pasted into a shell, whatever its paths contain."""

import shlex
from pathlib import Path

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
