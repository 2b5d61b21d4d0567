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


def page_of(folder: Path, *problems: Problem, storage: str = "memory") -> str:
    """Return a page with these problems, a loss of data, a convicted writer, and the draft in `folder`."""
    cluster = read_cluster_file(folder).configuration
    reports = [NodeReport(node, {"configuration": cluster.digest.hex(), "storage": storage}) for node in cluster.nodes]
    loss = Loss(("n0", "n1"), 0, is_recent=True)
    health = replace(judge(cluster, reports), problems=list(problems), notes=[], loss=loss)
    history = SampleHistory()
    history.add(found := Examination(cluster, reports, health, ["eve"], None, None), 0)
    draft = draft_in(folder / "next.toml", cluster)
    page = render(found, history.samples, draft, cluster_file=folder / "cluster.toml")
    return html.unescape(re.sub(r'<span class="word">(.*?)</span>', r"\1", page))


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
    commands = {each for each in commands if shlex.split(each)[1] not in ("node", "keygen")}  # See the next test.
    assert len(commands) >= 8
    for command in sorted(commands, key=lambda each: "revoke-writer" in each):
        (folder / "next.toml").unlink(missing_ok=True)
        carry_out(command)
    carry_out(commands_in(page_of(folder))[-1], "--yes")
    carry_out(commands_in(page_of(folder))[-1])
    assert read_cluster_file(folder).configuration.epoch == 2


@pytest.mark.parametrize("storage", ["memory", "sqlite"])
def test_a_dead_node_and_a_new_one_get_the_disk_that_the_others_have(folder: Path, storage: str) -> None:
    commands = commands_in(page_of(folder, Problem("n3", "down", ""), storage=storage))
    starts = [each for each in commands if each.startswith("quorumcache node ")]
    assert ["--storage sqlite --data-dir" in each for each in starts] == [storage == "sqlite"] * 2


@pytest.mark.slow
@pytest.mark.parametrize("is_new", [False, True])
def test_the_command_for_a_node_starts_it_with_a_disk(folder: Path, is_new: bool) -> None:
    values = {"NODE_KEY_FILE": "keys/node-n3.key", "DATA_DIRECTORY": "data-n3"}
    commands = commands_in(page_of(folder, Problem("n3", "down", ""), storage="sqlite"))
    dead, keygen, new = (
        [sys.executable, "-m", "quorumcache.cli", *(values.get(word, word) for word in shlex.split(each)[1:])]
        for each in commands
        if shlex.split(each)[1] in ("node", "keygen")
    )
    subprocess.run(keygen, cwd=folder, check=True, capture_output=True)
    with subprocess.Popen(new if is_new else dead, cwd=folder, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert ("wait" if is_new else "n3 listens on") in process.stderr.readline()
        finally:
            process.kill()
    assert is_new or (folder / "data-n3" / "entries.sqlite").exists()
