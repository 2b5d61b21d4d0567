"""Each command that the page offers works, once its placeholders are replaced as the page says."""

import html
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from quorumcache.dashboard.figures import SampleHistory
from quorumcache.dashboard.page import draft_in, render
from quorumcache.files.founding import read_cluster_file
from quorumcache.net.serving.http_server import free_ports
from quorumcache.ops.durability import Loss
from quorumcache.ops.examination import Examination
from quorumcache.ops.health import REMEDIES, Problem, judge
from quorumcache.ops.survey import NodeReport
from tests.support.command_line import run


def page_of(folder: Path, *problems: Problem) -> str:
    """Return a page with these problems, a loss of data, a convicted writer, and the draft in `folder`."""
    cluster = read_cluster_file(folder).configuration
    reports = [NodeReport(node, {"configuration": cluster.digest.hex()}) for node in cluster.nodes]
    loss = Loss(("n0", "n1"), 0, is_recent=True)
    health = replace(judge(cluster, reports), problems=list(problems), notes=[], loss=loss)
    history = SampleHistory()
    history.add(found := Examination(cluster, reports, health, ["eve"], None, None), 0)
    draft = draft_in(folder / "next.toml", cluster)
    return html.unescape(render(found, history.samples, draft, cluster_file=folder / "cluster.toml"))


def commands_in(page: str) -> list[str]:
    """Return the commands of a page, which has to explain each of their words in capitals."""
    commands = re.findall(r'<code id="code-.*?">(.*?)</code>', page)
    for word in (word for command in commands for word in shlex.split(command) if word.isupper()):
        assert f"Replace <var>{word}</var> with" in page
    return commands


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    addresses = ",".join(f"127.0.0.1:{port}" for port in free_ports(4))
    assert run("init", tmp_path / "my cluster", "--addresses", addresses, "--writers", "default,eve")[0] == 0
    return tmp_path / "my cluster"


@pytest.fixture
def nodes(folder: Path) -> Iterator[None]:
    command = [sys.executable, "-m", "quorumcache.cli", "node", "--cluster", folder, "--name"]
    processes = [subprocess.Popen([*command, f"n{number}"], stderr=subprocess.DEVNULL) for number in range(4)]
    try:
        assert run("admin", "wait", "--ready", "--cluster", folder)[0] == 0
        yield
    finally:
        for process in processes:
            process.kill()
            process.wait()


def test_a_forgotten_placeholder_gets_no_advice_to_make_an_administrators_key(folder: Path) -> None:
    assert run("admin", "revoke-writer", "eve", "--cluster", folder)[0] == 0
    code, output = run(*shlex.split(commands_in(page_of(folder))[-1])[1:])
    assert code != 0
    assert "keys/admin.key" in output
    assert "keygen" not in output


@pytest.mark.slow
@pytest.mark.usefixtures("nodes")
def test_each_command_works(folder: Path, tmp_path: Path) -> None:
    values = {
        "ADMIN_KEY_FILE": folder / "keys/admin.key",
        "WRITER_KEY_FILE": folder / "keys/writer-default.key",
        "NAMESPACE": "default",
        "BYTES": 1 << 20,
        "FILE": tmp_path / "backup",
        "NEW_PUBLIC_KEY": re.findall(r"[0-9a-f]{64}", run("keygen", tmp_path / "new.key", "--role", "node")[1])[0],
        "HOST:PORT": f"127.0.0.1:{free_ports(1)[0]}",
    }

    def carry_out(command: str, *more: str) -> None:
        code, output = run(*(values.get(word, word) for word in shlex.split(command)[1:]), *more)
        assert code == 0, f"{command}: {output}"

    assert run("backup", values["FILE"], "--cluster", folder, "--key", values["WRITER_KEY_FILE"])[0] == 0
    commands = {each for kind in REMEDIES for each in commands_in(page_of(folder, Problem("n3", kind, "")))}
    assert len(commands) >= 8
    for command in sorted(commands, key=lambda each: "revoke-writer" in each):
        (folder / "next.toml").unlink(missing_ok=True)
        carry_out(command)
    carry_out(commands_in(page_of(folder))[-1], "--yes")
    carry_out(commands_in(page_of(folder))[-1])
    assert read_cluster_file(folder).configuration.epoch == 2
