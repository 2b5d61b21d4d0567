"""Each example on the pages about the client library runs against a cluster, exactly as it is printed.

Readers repeat examples, so each runs a second time on the data of the first.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

import quorumcache
from quorumcache.client import Client, DataKeys, SyncClient
from quorumcache.client.sync.loop_thread import LoopThread
from quorumcache.core.config import NamespaceInfo, to_toml
from quorumcache.files.data_keys import write_data_keys
from quorumcache.files.key_files import write_key_file
from quorumcache.testing import LocalCluster

DOCS = Path(__file__).resolve().parents[2] / "docs"
MANUAL, DATABASES = DOCS / "python/client.md", DOCS / "python/database.md"
START = "start"
TYPES = {"counters": "counter", "sets": "set", "maps": "map", "siblings": "siblings", "exact": "exact"}
#: A call in an example, and the comment after it.
_CALL = re.compile(r"^( *)(\S.*?)  # (.*[^.\n])$", re.MULTILINE)


def _lines(page: Path) -> Iterator[tuple[str, str]]:
    """Yield (heading, code) for each line of `page`. The code is empty unless the line is in a Python example."""
    heading, is_fenced, is_code = START, False, False
    for line in page.read_text(encoding="utf-8").splitlines():
        if line.startswith("```"):
            is_fenced = not is_fenced
            is_code = is_fenced and line == "```python"
            yield heading, ""
            continue
        if line.startswith("## ") and not is_fenced:
            heading = line.removeprefix("## ")
        yield heading, line if is_code else ""


def _code_of(page: Path, heading: str | None = None) -> str:
    """Return the examples of a page, or of one heading. Each line keeps its number, so that errors name it."""
    return "\n".join(code if heading in (None, above) else "" for above, code in _lines(page))


def _with_checks(code: str) -> str:
    """Let the code check its comments: `call  # 7` has to return 7, and `call  # raises Misuse` has to raise that.

    A comment with a full stop at its end is only an explanation.
    """

    def check(found: re.Match[str]) -> str:
        indent, call, comment = found.groups()
        error = comment.removeprefix("raises ")
        if error != comment:
            return f"{indent}with raises({error!r}): {call}"
        return f"{indent}check(({call}), ({comment}))"

    return _CALL.sub(check, code)


def _check(value: object, expected: object) -> None:
    assert value == expected


def _raises(name: str) -> Any:
    return pytest.raises(getattr(quorumcache, name))


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A directory with the files that the manual names. Its cluster has a namespace of each type."""
    namespaces = [NamespaceInfo(name, kind) for name, kind in TYPES.items()]
    private = NamespaceInfo("private", encryption="client")
    cluster = LocalCluster(tls=False, max_skew=0.02, op_time=30.0, grace=0.05, namespaces=[*namespaces, private])
    path = tmp_path_factory.mktemp("manual")
    keys = path / "mycluster" / "keys"
    keys.mkdir(parents=True)
    (path / "secure").symlink_to("mycluster")
    (path / "mycluster" / "cluster.toml").write_text(to_toml(cluster.signed), encoding="utf-8")
    write_key_file(keys / "writer-default.key", cluster.writers["default"], role="writer")
    write_data_keys(path / "data.keys", DataKeys.generate())
    thread = LoopThread()
    thread.submit(cluster.__aenter__()).result()
    try:
        yield path
    finally:
        thread.end(lambda: cluster.__aexit__(None, None, None))


@pytest.fixture
def directory(files: Path) -> Path:
    """The same directory. Its cluster is empty, so that no example sees the keys of another."""
    with SyncClient(files / "mycluster", key=files / "mycluster/keys/writer-default.key") as cache:
        for name in ("default", *TYPES):
            cache.namespace(name).clear()
    return files


@pytest.mark.parametrize("heading", dict.fromkeys(heading for heading, code in _lines(MANUAL) if code))
def test_the_examples_of_the_manual_run(heading: str, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The manual's first example creates the client that the others use, so it always runs first."""
    monkeypatch.chdir(directory)
    for _ in range(2):
        scope: dict[str, Any] = {"__name__": "__main__", "check": _check, "raises": _raises}
        exec(compile(_code_of(MANUAL, START), MANUAL, "exec"), scope)
        with closing(scope["cache"]):
            if heading != START:
                exec(compile(_with_checks(_code_of(MANUAL, heading)), MANUAL, "exec"), scope)
            for value in scope.values():
                if isinstance(value, SyncClient):
                    value.close()


@pytest.mark.parametrize(
    "name", ["concepts/conflicts.md", "concepts/namespaces.md", "python/transactions.md", "python/scopes.md"]
)
def test_the_examples_of_other_pages_run_with_the_manuals_client(name: str, directory: Path) -> None:
    page, cluster = DOCS / name, directory / "mycluster"
    for _ in range(2):
        with SyncClient(cluster, key=cluster / "keys" / "writer-default.key", serializer="json") as cache:
            exec(compile(_with_checks(_code_of(page)), page, "exec"), {"cache": cache, "check": _check})


@pytest.mark.parametrize("name", ["README.md", "README.zh-CN.md"])
def test_the_readme_prints_its_comments(name: str, directory: Path, monkeypatch, capsys) -> None:
    monkeypatch.setenv("QUORUMCACHE_CLUSTER", str(directory / "mycluster"))
    code = _code_of(DOCS.parent / name)
    for _ in range(100 if name == "README.md" else 2):  # A key has room for 64 values of one writer.
        scope: dict[str, Any] = {"__name__": "__main__"}
        exec(code, scope)
        scope["cache"].close()
        assert capsys.readouterr().out.splitlines() == re.findall(r"print\(.*\)  # (.*)", code)


def test_the_examples_of_the_outbox_run(directory: Path, monkeypatch) -> None:
    monkeypatch.chdir(directory)
    page, scope = DOCS / "python/outbox.md", dict[str, Any]()
    # The example of a job queue needs RQ and a Redis server, and never ends.
    examples = "\n".join("" if heading == "Short-lived jobs" else code for heading, code in _lines(page))
    for runs in (1, 2):
        exec(compile(examples, page, "exec"), scope)
        with closing(scope["cache"]) as cache:
            assert (cache.counter("visits").value(), cache.siblings("record", merge=max).value()) == (runs, 17)


async def test_the_examples_with_a_database_run(client: Client, tmp_path: Path) -> None:
    """Each async function of the page is an example. Its parameters say what it needs."""
    scope: dict[str, Any] = {"__name__": "examples"}
    exec(compile(_code_of(DATABASES), DATABASES, "exec"), scope)
    examples = [value for value in scope.values() if inspect.iscoroutinefunction(value)]
    assert examples
    offered = {"client": client, "path": tmp_path}
    for function in examples * 2:
        await function(*(offered[parameter] for parameter in inspect.signature(function).parameters))
