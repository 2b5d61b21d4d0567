"""Each example on the pages about the client library runs against a cluster, exactly as it is printed.

Readers repeat examples, so each runs a second time on the data of the first.
"""

import asyncio
import inspect
import re
import subprocess
import sys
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
from tests.support.agents import LocalAgent
from tests.support.user_program import ENVIRONMENT

DOCS = Path(__file__).resolve().parents[2] / "docs"
MANUAL = DOCS / "python/client.md"
#: The pages whose examples use the client of the manual's first example. The examples of each heading run alone.
BY_HEADING = [
    MANUAL,
    *(DOCS / f"python/{name}.md" for name in ("counters", "encryption", "loaders", "locks", "typed-values")),
    *(DOCS / name for name in ("python/verify.md", "python/watching.md", "reference/api.md", "reference/crdts.md")),
]
START = "start"
#: The first line of the README's example that starts its own cluster.
FAULTS_BEGIN = "from quorumcache.testing import LocalCluster"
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
    namespaces.append(NamespaceInfo("sessions", "exact"))
    cluster = LocalCluster(
        writers=["default", "ada", "bob"],
        tls=False,
        max_skew=0.02,
        op_time=30.0,
        grace=0.05,
        namespaces=[*namespaces, private],
    )
    path = tmp_path_factory.mktemp("manual")
    keys = path / "mycluster" / "keys"
    keys.mkdir(parents=True)
    (path / "secure").symlink_to("mycluster")
    (path / "mycluster" / "cluster.toml").write_text(to_toml(cluster.signed), encoding="utf-8")
    write_key_file(keys / "writer-default.key", cluster.writers["default"], role="writer")
    (path / "team" / "keys").mkdir(parents=True)
    (path / "team" / "cluster.toml").write_text(to_toml(cluster.signed), encoding="utf-8")
    for name in ("ada", "bob"):
        write_key_file(path / f"team/keys/writer-{name}.key", cluster.writers[name], role="writer")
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


@pytest.mark.parametrize(
    ("page", "heading"),
    list(dict.fromkeys((page, heading) for page in BY_HEADING for heading, code in _lines(page) if code)),
    ids=lambda value: getattr(value, "stem", None),
)
def test_the_examples_of_the_manual_run(page: Path, heading: str, directory: Path, monkeypatch) -> None:
    """The manual's first example creates the client that the others use, so it always runs first."""
    monkeypatch.chdir(directory)
    for _ in range(2):
        scope: dict[str, Any] = {"__name__": "__main__", "check": _check, "raises": _raises}
        exec(compile(_code_of(MANUAL, START), MANUAL, "exec"), scope)
        with closing(scope["cache"]):
            if (page, heading) != (MANUAL, START):
                exec(compile(_with_checks(_code_of(page, heading)), page, "exec"), scope)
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
    monkeypatch.chdir(directory)
    code, _, _ = _code_of(DOCS.parent / name).partition(FAULTS_BEGIN)
    for _ in range(100 if name == "README.md" else 2):  # A key has room for 64 values of one writer.
        scope: dict[str, Any] = {"__name__": "__main__"}
        exec(code, scope)
        scope["ada"].close()
        scope["bob"].close()
        assert capsys.readouterr().out.splitlines() == re.findall(r"print\(.*\)  # (.*)", code)


@pytest.mark.thorough
def test_the_readmes_inject_faults_and_print_their_comments(capsys) -> None:
    codes = {_code_of(page).partition(FAULTS_BEGIN)[2].strip() for page in DOCS.parent.glob("README*.md")}
    (code,) = codes
    exec(f"{FAULTS_BEGIN}\n{code}", {})
    assert capsys.readouterr().out.splitlines() == re.findall(r"print\(.*\)  # (.*)", code) != []


def test_the_examples_with_several_writers_run(directory: Path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(directory)
    page, scope = DOCS / "python/writers.md", dict[str, Any](check=_check)
    for _ in range(2):
        exec(compile(_with_checks(_code_of(page)), page, "exec"), scope)
        with closing(scope["ada"]), closing(scope["bob"]):
            assert capsys.readouterr().out.startswith("'colour' in namespace default: 'blue', signed by bob")


def test_the_examples_of_shared_results_run(directory: Path, monkeypatch, capsys) -> None:
    monkeypatch.chdir(directory)
    page, scope = DOCS / "python/proofs.md", dict[str, Any]()
    code = _code_of(page).replace('ttl="1d"', 'ttl="1d", cache_timeout=60')  # A busy machine must not skip the store.
    exec(compile(code, page, "exec"), scope)
    with closing(scope["cache"]):
        assert capsys.readouterr().out == "ada\nTrue\n"


async def test_the_examples_of_the_outbox_run(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    guide, reference, scope = DOCS / "python/outbox.md", DOCS / "reference/outbox.md", dict[str, Any]()

    def run() -> None:
        try:
            for page in (guide, reference):
                exec(compile(_code_of(page), page, "exec"), scope)
        finally:
            with closing(scope["shop"]):
                scope["site"].flush(60)

    namespaces = [NamespaceInfo("shop", "exact"), NamespaceInfo("maps", "map"), NamespaceInfo("counters", "counter")]
    async with LocalCluster(writers=["office", "rome"], tls=False, op_time=30.0, namespaces=namespaces) as cluster:
        (tmp_path / "chain/keys").mkdir(parents=True)
        (tmp_path / "chain/cluster.toml").write_text(to_toml(cluster.signed), encoding="utf-8")
        write_key_file(tmp_path / "chain/keys/writer-rome.key", cluster.writers["rome"], role="writer")
        office = await cluster.client("office", namespace="shop", serializer="json")
        await asyncio.to_thread(run)
        assert await office.get_many(["stock:tea", "cat:tea"]) == {"stock:tea": 89, "cat:tea": {"price": 3}}
        with pytest.raises(quorumcache.EditConflict, match="order:rome:7"):  # The guide says so of a repeated sale.
            await asyncio.to_thread(run)
        assert (await office.get("stock:tea"), await office.counter("sold:tea").value()) == (90, 1)


def test_the_example_of_a_lying_node_runs() -> None:
    page = DOCS / "python/testing.md"
    for _ in range(2):
        exec(compile(_code_of(page, "Let a node lie"), page, "exec"), {"__name__": "__main__"})


def _run_python(directory: Path, *arguments: str, **variables: str) -> str:
    """Return the output of a Python process, which has to succeed. Its only cluster is the one in `variables`."""
    inherited = {name: value for name, value in ENVIRONMENT.items() if not name.startswith(("QUORUMCACHE_", "PYTEST_"))}
    ended = subprocess.run(
        [sys.executable, *arguments], cwd=directory, env=inherited | variables, capture_output=True, text=True
    )
    assert ended.returncode == 0, ended.stdout + ended.stderr
    return ended.stdout


@pytest.mark.thorough
def test_the_examples_for_pytest_pass(tmp_path: Path) -> None:
    guide = DOCS / "python/testing.md"
    (settings,) = re.findall(r"(?s)```ini\n(.*?)```", guide.read_text(encoding="utf-8"))
    (tmp_path / "pytest.ini").write_text(settings, encoding="utf-8")
    (tmp_path / "test_guide.py").write_text(_code_of(guide, START), encoding="utf-8")
    (tmp_path / "test_reference.py").write_text(_code_of(DOCS / "reference/pytest.md"), encoding="utf-8")
    (tmp_path / "test_rights.py").write_text(_code_of(guide, "Test rights"), encoding="utf-8")
    assert "3 passed" in _run_python(tmp_path, "-m", "pytest", "-q")


@pytest.mark.thorough
def test_mypy_accepts_the_examples_with_values_in_handles_transactions_and_watches(tmp_path: Path) -> None:
    names = ("client", "counters", "locks", "recipes", "transactions", "typed-values", "watching")
    for page in (*(DOCS / f"python/{name}.md" for name in names), DOCS / "reference/rights.md"):
        code = _code_of(page)
        start = "" if "SyncClient(" in code else "from quorumcache import *; cache = SyncClient(serializer='json')"
        (tmp_path / f"page_{page.stem.replace('-', '_')}.py").write_text(start + code, encoding="utf-8")
    strict = ("--strict", "--allow-untyped-defs", "--allow-untyped-calls")  # The examples have no annotations.
    done = subprocess.run([sys.executable, "-m", "mypy", *strict, tmp_path], capture_output=True, text=True)
    errors = [line for line in done.stdout.splitlines() if ": error: " in line]
    # The guide on watches takes one result for an event, without a test for a gap.
    assert [line for line in errors if 'Gap | None" has no attribute "key"' not in line] == []
    assert "checked 8 source files" in done.stdout or "no issues found in 8" in done.stdout


#: By the page: the code that a site has before the page's examples, and a check that prints True after them.
SITES = {
    "frameworks": (
        "from django.conf import settings\nMIDDLEWARE = []\nsettings.configure()",
        """
from django.core.cache import caches
from django.utils.module_loading import import_string
import_string(MIDDLEWARE[0])
flask_cache.set("menu", "soup")
cache.set("logins", 1), caches[SESSION_CACHE_ALIAS].set("session", "ada")
found = cache.get("menu"), flask_cache.get("menu"), cache.incr("logins"), caches["sessions"].get("session")
print(found == (["tea", "milk"], "soup", 2, "ada"))
""",
    ),
    "fastapi": (
        "from fastapi.testclient import TestClient",
        """
from quorumcache import SyncClient
with TestClient(app) as browser:
    answers = [browser.get("/products/tea").json() for _ in range(2)]
print([*answers, SyncClient(serializer="json").get("product:tea")] == [{"name": "tea"}] * 3)
""",
    ),
}


@pytest.mark.thorough
@pytest.mark.parametrize("name", SITES)
def test_the_examples_for_web_frameworks_run(name: str, directory: Path) -> None:
    before, check = SITES[name]
    # Django reads `CACHES` from the settings, and not from the program's variables.
    examples = _code_of(DOCS / f"python/{name}.md").replace("\nCACHES = ", "\nCACHES = settings.CACHES = ")
    cluster = str(directory / "mycluster")
    assert _run_python(directory, "-c", f"{before}\n{examples}\n{check}", QUORUMCACHE_CLUSTER=cluster) == "True\n"


def test_the_example_of_an_agent_on_demand_runs(directory: Path, monkeypatch) -> None:
    monkeypatch.chdir(directory)
    code = _code_of(DOCS / "python/agent.md", START)
    exec(code.replace("writer.key", "mycluster/keys/writer-default.key"), scope := dict[str, Any]())
    with closing(scope["cache"]) as cache:
        assert cache.counter("visits").value() == 1


async def test_the_example_of_the_agent_runs() -> None:
    async with LocalCluster(tls=False, op_time=30.0) as cluster:
        agent, scope = await LocalAgent(cluster).start(), dict[str, Any](SyncClient=SyncClient)
        code = _code_of(DOCS / "python/agent.md", "Run the agent as a service")
        await asyncio.to_thread(exec, code.replace("/run/quorumcache/agent.sock", str(agent.path)), scope)
        await asyncio.to_thread(scope["cache"].close)
        assert await (await cluster.client()).counter("visits").value() == 1


@pytest.mark.parametrize("name", ["python/database.md", "reference/sql-databases.md"])
async def test_the_examples_with_a_database_run(name: str, client: Client, tmp_path: Path) -> None:
    """Each async function of the page is an example. Its parameters say what it needs."""
    scope: dict[str, Any] = {"__name__": "examples"}
    exec(compile(_code_of(DOCS / name), DOCS / name, "exec"), scope)
    examples = [value for value in scope.values() if inspect.iscoroutinefunction(value)]
    assert examples
    offered = {"client": client, "path": tmp_path}
    for function in examples * 2:
        await function(*(offered[parameter] for parameter in inspect.signature(function).parameters))
