"""Commands print foreign text completely and literally, and a terminal never obeys it."""

import asyncio
import io
import logging
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer.main
from hypothesis import example, given
from hypothesis import strategies as st
from typer.testing import CliRunner

from quorumcache import cli
from quorumcache.cli.app import app
from quorumcache.cli.logs import service_log
from quorumcache.cli.output import console_of, escape, shown, write_value, write_whole
from quorumcache.files.founding import found_cluster
from quorumcache.net.serving.http_server import free_ports
from quorumcache.node import RunningNode

ODD = ":100: [red]x[/b] \\[A \x1b[2J \x9b \u202e"
SHOWN = r":100: [red]x[/b] \[A \x1b[2J \x9b \u202e"


def screen(*words: object) -> str:
    """Return what a command shows in 80 columns, without its own colours. It may send no other control codes."""
    result = CliRunner().invoke(app, [*map(str, words)], env={"COLUMNS": "80"}, color=True, catch_exceptions=False)
    text = re.sub(r"\x1b\[[0-9;]*m", "", result.output)
    assert "".join(text.split()).isprintable(), words
    assert "\N{HUNDRED POINTS SYMBOL}" not in text, words
    return text


class Narrow(io.BytesIO):
    def write(self, data: bytes) -> int:
        return super().write(data[:3])


def test_a_short_write_is_continued() -> None:
    write_whole(out := Narrow(), b"a large value")
    assert out.getvalue() == b"a large value"


def test_only_one_module_prints_and_makes_consoles() -> None:
    printing = re.compile(r"\bConsole\(|typer\.s?echo|rich\.markup|(?<![.\w])print\(")
    folder = Path(cli.__file__).parent
    found = {str(file.relative_to(folder)) for file in folder.rglob("*.py") if printing.search(file.read_text())}
    assert found == {"output.py", "__init__.py"}, "use say, console_of and escape of cli/output.py"


@given(st.text("[]\\/:bA#@=\x1b\n"))
@example(ODD)
def test_a_console_prints_escaped_text_as_it_is(text: str) -> None:
    with (console := console_of()).capture() as captured:
        console.print(f"[none]{escape(text)}[/none]{escape(text)}]")
    assert captured.get() == f"{shown(text) * 2}]\n"


def _commands(group: Any, *path: str) -> Iterator[tuple[tuple[str, ...], Any]]:
    for name in group.list_commands(None):
        command = group.get_command(None, name)
        yield from _commands(command, *path, name) if hasattr(command, "list_commands") else [((*path, name), command)]


def test_no_command_passes_on_the_control_codes_of_a_file_or_an_argument(tmp_path: Path) -> None:
    (odd := tmp_path / "\x1b[2J:100:.toml").write_text('"\\u001b[2J" = 1\n')
    for path, command in _commands(typer.main.get_command(app)):
        if path != ("sim",):  # It has a parser of its own.
            screen(*path, f"--{ODD}")
        if any(each.name == "cluster" for each in command.params):
            needed = [x.opts[:1] if x.param_type_name == "option" else [] for x in command.params if x.required]
            screen(*path, *(word for option in needed for word in (*option, odd)), "--cluster", odd)


def test_a_signer_sees_whole_addresses(tmp_path: Path) -> None:
    addresses = ["[2001:db8:a:b::1]:7411", "[fd00:100::1]:7411", f"{'long.' * 20}invalid:7411", "d.invalid:1"]
    file = found_cluster(addresses=addresses, shards=4).write(tmp_path)
    assert set(addresses) <= set(screen("admin", "show", "-c", file).split())
    assert "[fd00:a:b::2]:1" in screen("admin", "set-node", "n3", "--address", "[fd00:a:b::2]:1", "-c", file)
    assert "[fd00:a:b::2]:1" in screen("admin", "sign", "-c", file, "-k", tmp_path / "keys/admin.key")
    file.write_text('"\\u001b[2J\\nSigned." = 1\n' + file.read_text())
    assert r"\x1b[2J\nSigned." in screen("party", "sign", file)


@pytest.mark.real_time
async def test_commands_show_foreign_keys_and_values_as_they_are(tmp_path: Path) -> None:
    founded = found_cluster(f=0, shards=4, addresses=[f"127.0.0.1:{free_ports(1)[0]}"], tls=False)
    file, proof = founded.write(tmp_path / ":100:[red]"), tmp_path / "proof"

    def use() -> None:
        screen("set", ODD, ":100:\\[A", "-c", file)
        screen("get", ODD, "--proof", proof, "-c", file)
        assert {repr(ODD), ":100:\\[A"} <= set(re.split(r"\s\s+| in namespace", screen("verify", proof)))
        screen("add", "tags", ODD, "--namespace", "sets", "-c", file)
        assert SHOWN in screen("get", "tags", "--namespace", "sets", "-c", file)
        assert str(file) in screen("admin", "fetch", "-c", file)
        node.node.denied_counts[ODD] = 1
        assert ":100: [red]x[/b] \\[A" in screen("status", "-c", file)

    await (node := RunningNode(founded.configuration, founded.nodes[0], is_unused=True)).start()
    try:
        await asyncio.to_thread(use)
    finally:
        await node.stop()


@pytest.mark.parametrize(("is_terminal", "expected"), [(True, f"{SHOWN}\n"), (False, ODD)])
def test_only_a_terminal_gets_a_value_with_escapes(
    is_terminal: bool, expected: str, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stdout, "isatty", lambda: is_terminal)
    write_value(ODD.encode())
    assert capsys.readouterr().out == expected


def test_a_log_has_no_control_codes(capsys: pytest.CaptureFixture[str]) -> None:
    with service_log("text"):
        logging.getLogger("quorumcache").warning("%s", ODD)
    assert SHOWN in capsys.readouterr().err
