"""Runs the commands of docs/start/tutorial.md in one shell, and compares their output with the page."""

import contextlib
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from quorumcache.net.serving.http_server import free_ports
from tests.support.processes import children_of, wait_for_end

ROOT = Path(__file__).resolve().parents[2]
FIRST_PORT, PORT_COUNT = 7411, 5
#: A reader waits between the steps. The test repeats a step instead, for this long at most.
STEP_S_MAX = 120.0
END = "end of the step"
_SAVED = re.compile(r"Save this as `([\w.]+)`:\n\n```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)
_REPEATED = re.compile(r"quorumcache (set|get|add) |python hello")
_STEP = re.compile(r"^```sh\n([^`]*)```\n(?:\n```text\n(.*?)^```$)?", re.MULTILINE | re.DOTALL)


def steady(text: str) -> str:
    """Return `text` without the parts that differ between runs: keys, measurements and the width of columns."""
    text = re.sub(r"\b[0-9a-f]{8,}\b", "HEX", text)
    text = re.sub(r"(, writer [\w-]+)+ say", " say", text)  # A client reports the liar only if it happened to ask it.
    text = re.sub(r"[+-]?[\d.,]+ (ms|s|min|B|KiB)\b", "AMOUNT", text)
    return "".join(" ".join(line.split()) + "\n" for line in text.splitlines() if line.strip())


def shows(shown: str, output: str) -> bool:
    """Return whether `output` is the text that the page shows. A line `...` stands for any number of lines."""
    lines = steady(shown).splitlines(keepends=True)
    pattern = "".join(r"(?:.*\n)*" if line == "...\n" else re.escape(line) for line in lines)
    return re.fullmatch(pattern, steady(output)) is not None


def first_of_free_ports() -> int:
    """Return the first of `PORT_COUNT` consecutive free ports."""
    for _ in range(100):
        (first,) = free_ports(1)
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("QUORUMCACHE_PORTS", f"{first}-{min(first + PORT_COUNT - 1, 65_535)}")
            if len(free_ports(PORT_COUNT)) == PORT_COUNT:
                return first
    raise AssertionError(f"found no {PORT_COUNT} consecutive free ports")


@pytest.fixture
def shell(tmp_path: Path) -> Iterator[subprocess.Popen[str]]:
    """Yield a bash in `tmp_path`, whose `python` and `quorumcache` are those under test."""
    programs = tmp_path / "bin"
    programs.mkdir()
    for name, arguments in (("python", ""), ("quorumcache", "-m quorumcache.cli")):
        (programs / name).write_text(f'#!/bin/sh\nexec {shlex.quote(sys.executable)} {arguments} "$@"\n')
        (programs / name).chmod(0o700)
    environment = {name: value for name, value in os.environ.items() if not name.startswith("QUORUMCACHE_")}
    environment |= {"PATH": f"{programs}{os.pathsep}{os.environ['PATH']}", "PYTHONPATH": str(ROOT), "COLUMNS": "200"}
    with subprocess.Popen(
        ["bash"],
        cwd=tmp_path,
        env=environment,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    ) as process:
        try:
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def run(shell: subprocess.Popen[str], commands: str) -> tuple[bool, str]:
    """Return whether all `commands` succeeded, and their output."""
    assert shell.stdin is not None
    assert shell.stdout is not None
    shell.stdin.write(f"failed=0; trap failed=1 ERR\n{{\n{commands}}} < /dev/null\necho {END} $failed\n")
    shell.stdin.flush()
    output = ""
    for line in shell.stdout:
        last, ended, failed = line.partition(END)
        output += last
        if ended:
            return failed.strip() == "0", output
    raise AssertionError(f"the shell ended during:\n{commands}\n{output}")


@pytest.mark.thorough
@pytest.mark.timeout(600)
def test_the_tutorial_works_as_printed(shell: subprocess.Popen[str], tmp_path: Path) -> None:
    page = (ROOT / "docs/start/tutorial.md").read_text(encoding="utf-8")
    page = page[page.index("\n## 1. ") :]  # The part before installs the package.
    first = first_of_free_ports()
    ports = {str(FIRST_PORT + i): str(first + i) for i in range(PORT_COUNT)}
    page = re.sub(r"\b\d{4}\b", lambda number: ports.get(number[0], number[0]), page)
    saved, steps = _SAVED.findall(page), _STEP.findall(page)
    assert len(saved) == page.count("```python")
    assert len(steps) == page.count("```sh") > 0
    assert sum(bool(shown) for _, shown in steps) == page.count("```text")
    for name, code in saved:
        (tmp_path / name).write_text(code, encoding="utf-8")

    # A reader may repeat the steps that write and read, and has to see the same.
    steps = [step for step in steps for _ in range(2 if _REPEATED.match(step[0]) else 1)]
    for commands, shown in steps:
        end_s = time.monotonic() + STEP_S_MAX
        while True:
            succeeded, output = run(shell, commands)
            print(f"$ {commands}{output}")
            if succeeded and (not shown or shows(shown, output)):
                break
            # A busy machine may fail a command or delay a status. It never excuses a wrong value.
            awaits_nodes = re.search("quorumcache (status|explain)", commands)
            may_repeat = bool(shown) and (not succeeded or awaits_nodes)
            assert may_repeat, f"{commands}printed:\n{output}\nThe page shows:\n{shown}"
            assert time.monotonic() < end_s, f"{commands}still prints:\n{output}\nThe page shows:\n{shown}"
            time.sleep(1)
    wait_for_end(children_of(shell))
