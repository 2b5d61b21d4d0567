"""The command line takes durations as Python does, suggests commands, and begins its help with the everyday ones."""

from collections.abc import Iterator
from typing import Any

import pytest

from quorumcache.cli.app import SUBCOMMANDS, _command
from tests.support.command_line import run


def parsed(words: str) -> dict[str, Any]:
    name, *arguments = words.split()
    return _command(name).make_context(name, arguments).params


@pytest.mark.parametrize(
    ("words", "option", "value"),
    [
        ("set k v --ttl 10m", "ttl", 600.0),
        ("set k v --ttl 1.5", "ttl", 1.5),
        ("set k v", "ttl", None),
        ("status --timeout 500ms", "timeout", 0.5),
        ("init d --op-time-ms 1.1s", "op_time_ms", 1100),
        ("init d --op-time-ms 2000", "op_time_ms", 2000),
        ("init d", "op_time_ms", 5000),
    ],
)
def test_a_duration_is_text_or_a_number_in_the_unit_of_its_option(words: str, option: str, value: object) -> None:
    assert repr(parsed(words)[option]) == repr(value)


@pytest.mark.parametrize(
    ("words", "error"),
    [
        ("status --timeout soon", "'soon' is no duration"),
        ("status --timeout 1h", "from 0.1 to 600 seconds"),
        ("status --timeout nan", "out of range"),
        ("admin set-namespace default --ttl-s-max 500ms", "not a whole number of seconds"),
    ],
)
def test_a_wrong_duration_is_explained(words: str, error: str) -> None:
    code, output = run(*words.split())
    assert code == 2
    assert error in output


def test_each_option_that_counts_seconds_takes_a_duration() -> None:
    def options_of(command: Any) -> Iterator[Any]:
        yield from (each for each in command.params if not getattr(each, "is_flag", True))
        for child in getattr(command, "commands", {}).values():
            yield from options_of(child)

    timed = [each for name in SUBCOMMANDS for each in options_of(_command(name)) if "econds" in (each.help or "")]
    assert {each.metavar for each in timed} == {"DURATION"}


def test_a_mistyped_command_gets_a_suggestion() -> None:
    code, output = run("stauts")
    assert code == 2
    assert "Did you mean 'status'?" in output


def test_the_help_begins_with_the_everyday_commands() -> None:
    output = run("--help")[1]
    assert (
        output.index("Everyday commands") < output.index("  status") < output.index("  init") < output.index("  demo")
    )
