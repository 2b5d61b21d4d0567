"""The manual calls each command only with options that it has."""

import re
from pathlib import Path
from typing import Any

import typer.main

from quorumcache.cli.app import SUBCOMMANDS, app

DOCS = Path(__file__).parents[2] / "docs"
#: A command's name and its arguments, up to the end of the code, a comment, or the next command of a shell.
CALL = re.compile(r"\bquorumcache ([a-z]+) ((?:(?!quorumcache )[^`#|&;()\n])+)")


def test_the_options_in_the_manual_exist() -> None:
    program: Any = typer.main.get_command(app)
    commands = {name: program.get_command(None, name) for name in SUBCOMMANDS.keys() - {"sim"}}
    calls = [
        (page.name, name, arguments.split())
        for page in DOCS.rglob("*.md")
        if page.name != "command-line.md"  # Its sentences name commands without marking where they end.
        for name, arguments in CALL.findall(page.read_text(encoding="utf-8").replace("\\\n", " "))
        if name in commands and arguments.strip()
    ]
    assert calls
    unknown = []
    for page, name, words in calls:
        command = getattr(commands[name], "commands", {}).get(words[0], commands[name])
        known = {"--help", *(word for each in command.params for word in (*each.opts, *each.secondary_opts))}
        unknown += [(page, name, word) for word in words if re.match(r"--?[a-z]", word) and word not in known]
    assert unknown == []
