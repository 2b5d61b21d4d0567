"""The program lists all its commands, and each of them has help."""

import pytest

from quorumcache.cli.app import SUBCOMMANDS, run


@pytest.mark.parametrize("name", sorted(SUBCOMMANDS))
def test_every_command_in_the_list_tells_what_it_does(name: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert run([name, "--help"]) == 0
    assert "Usage: " in capsys.readouterr().out


def test_the_help_lists_all_commands_including_demo_and_replay(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["--help"]) == 0
    told = capsys.readouterr().out
    assert all(name in told for name in SUBCOMMANDS)
    assert {"demo", "replay"} <= set(SUBCOMMANDS)


def test_an_unknown_command_is_misuse(capsys: pytest.CaptureFixture[str]) -> None:
    assert run(["nonsense"]) == 2
    assert "nonsense" in capsys.readouterr().err
