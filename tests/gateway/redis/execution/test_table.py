"""docs/reference/redis-commands.md agrees with the table of commands, and with the commands of a real Redis server."""

import re
from pathlib import Path

import pytest

from quorumcache.gateway.redis.execution.table import COMMANDS
from sim.product.grammar import TEMPLATES
from tests.support.real_redis import SERVER, Connection, real_redis

PAGE = Path(__file__).parents[4] / "docs" / "reference/redis-commands.md"


def listed(heading: str) -> list[bytes]:
    """Return the commands in the first column of the table under `heading`."""
    section = PAGE.read_text(encoding="utf-8").split(f"\n## {heading}\n")[1].split("\n## ")[0]
    cells = re.findall(r"^\| (`.*?) \|", section, re.MULTILINE)
    return " ".join(cells).replace("`", "").lower().encode().split()


def test_the_page_lists_each_command_once_and_none_of_them_as_missing() -> None:
    assert sorted(listed("The same") + listed("Different")) == sorted(COMMANDS)
    assert not COMMANDS.keys() & listed("Missing")


def test_each_atomic_command_documented_as_identical_is_compared_with_redis() -> None:
    compared = set(re.findall(rb"[A-Z_]+", " ".join(TEMPLATES.values()).encode()))
    assert {name.upper() for name in listed("The same") if COMMANDS[name].atomic} <= compared


@pytest.mark.skipif(SERVER is None, reason="there is no redis-server to compare with")
def test_the_page_lists_each_command_of_redis_7() -> None:
    with real_redis() as path, Connection(path) as real:
        parts = real.ask(b"COMMAND", b"DOCS").content
    expected = set()
    for (_, name), (_, fields) in zip(parts[::2], parts[1::2], strict=True):
        about = {field.content: value.content for field, value in zip(fields[::2], fields[1::2], strict=True)}
        if b"module" not in about and int(about[b"since"].split(b".")[0]) < 8:
            expected.add(name)
    assert b"get" in expected
    assert not expected - {*COMMANDS, *listed("Missing")}
