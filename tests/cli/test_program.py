"""The program lists all its commands, and each of them has help."""

from typing import Any

import pytest
import typer

from quorumcache.cli.app import SUBCOMMANDS, app, run
from quorumcache.storage.rows import DATABASE_FORMAT
from quorumcache.version import PROTOCOL, VERSION


@pytest.mark.parametrize("name", sorted(SUBCOMMANDS))
def test_every_command_in_the_list_tells_what_it_does(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run([name, "--help"]) == 0
    assert "Usage: " in capsys.readouterr().out


def test_the_help_lists_all_commands_including_demo_and_replay(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--help"]) == 0
    told = capsys.readouterr().out
    assert all(name in told for name in SUBCOMMANDS)
    assert {"demo", "replay"} <= set(SUBCOMMANDS)


@pytest.mark.parametrize("name", sorted(SUBCOMMANDS.keys() - {"sim"}))
def test_each_help_screen_fits_80_columns_and_has_all_options(
    name: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    program: Any = typer.main.get_command(app)
    parent = program.get_command(None, name)
    for child, command in {"": parent, **getattr(parent, "commands", {})}.items():
        assert run([name, *child.split(), "--help"]) == 0
        screen = capsys.readouterr().out
        assert max(map(len, screen.splitlines())) <= 80
        assert not [noise for noise in ("<bool>", "[bold]", "\N{HORIZONTAL ELLIPSIS}") if noise in screen]
        options = [each for each in command.params if each.param_type_name == "option" and not each.hidden]
        assert all(word in screen for each in options for word in each.opts)


def test_the_help_fills_its_lines(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("COLUMNS", "80")
    assert run(["up", "--help"]) == 0
    screen = capsys.readouterr().out
    assert "at the end, unless you name" in screen  # The docstring has a line break here.
    assert "How many faulty nodes the cluster has to tolerate." in screen
    assert "From 0 to 3. Default: 1." in " ".join(screen.split())


def test_the_version_comes_with_the_protocol_and_the_storage_format(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--version"]) == 0
    version, protocol, storage = capsys.readouterr().out.splitlines()
    assert (version, storage) == (f"quorumcache {VERSION}", f"storage format {DATABASE_FORMAT}")
    assert protocol.startswith(f"wire protocol {PROTOCOL} ")


def test_an_unknown_command_is_misuse(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["nonsense"]) == 2
    assert "nonsense" in capsys.readouterr().err
