"""A script and its workers share the results and the invalidations of a cached function, and no pickle has a secret."""

import copy
import enum
import multiprocessing
import pickle
import sys
from collections.abc import Iterator
from pathlib import Path
from types import ModuleType
from typing import Any

import cloudpickle
import pytest

from quorumcache import Client, DataKeys, Misuse, SyncClient
from quorumcache.client.loaders.description import name_of_class
from quorumcache.core.config import NamespaceInfo, to_toml
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.testing import LocalCluster
from tests.support.user_program import run_program, write_cluster_files

pytestmark = pytest.mark.real_time

SCRIPT = """
import dataclasses, enum, uuid

class Loss(enum.Enum):
    L1 = 1

@dataclasses.dataclass(frozen=True)
class Config:
    loss: Loss

@dataclasses.dataclass
class Run:
    id: str

cache = connect(timeout=60)
OPTIONS = {"ttl": "1d", "cache_timeout": 60, "eagerness": 0, "trust": ["default"]}

@cache.namespace(serializer="data").cached(tags=["n:{n}"], **OPTIONS)
def fit(n, config):
    return (uuid.uuid4().hex, fit(n - 1, config)[0] if n else None)

@cache.cached(serializer="annotation", **OPTIONS)
def typed(loss) -> "Run":
    return Run(uuid.uuid4().hex)

def work(n):
    found = [fit(n, Config(Loss.L1))[0], typed(Loss.L1).id]
    fit.proof(n, Config(Loss.L1)), typed.proof(Loss.L1)  # They wait for the stores.
    return found

def forget(n):
    fit.invalidate(n, Config(Loss.L1))

def check(run):
    os.chdir("/")
    first = run(work, 1)
    say(work(1) == first == run(work, 1))
    typed(None)
    say(run(fit, 1, Config(Loss.L1))[0] == first[0])
    run(forget, 1)
    second = work(1)
    cache.invalidate_tags("n:1")
    third = run(work, 1)
    say(len({first[0], second[0], third[0]}) == 3 and work(1) == third)
"""
POOLS = {
    "joblib": """
from joblib import Parallel, delayed
check(lambda function, *args: Parallel(2)([delayed(function)(*args)])[0])
""",
    "dask": """
if __name__ == "__main__":
    import distributed
    options = {"n_workers": 1, "threads_per_worker": 1, "dashboard_address": None, "host": "127.0.0.1"}
    with distributed.LocalCluster(**options, silence_logs=50) as cluster, distributed.Client(cluster) as dask:
        check(lambda function, *args: dask.submit(function, *args, pure=False).result())
""",
    "multiprocessing": """
if __name__ == "__main__":
    import multiprocessing
    with multiprocessing.get_context("spawn").Pool(1) as pool:
        check(lambda function, *args: pool.apply(function, args))
""",
}


@pytest.fixture(scope="module")
def team() -> Iterator[LocalCluster]:
    with LocalCluster() as cluster:
        yield cluster


@pytest.fixture
def place(team: LocalCluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    write_cluster_files(team, tmp_path)
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.parametrize("pool", ["joblib", "multiprocessing", pytest.param("dask", marks=pytest.mark.thorough)])
def test_a_script_and_its_workers_share_results_and_invalidations(place: Path, pool: str) -> None:
    assert run_program(place, SCRIPT + POOLS[pool]) == [True] * 3


def test_a_notebook_and_its_workers_share_results_and_invalidations(place: Path) -> None:
    program = f"del __file__\nexec({SCRIPT + POOLS['joblib']!r})"
    assert run_program(place, program) == [True] * 3


def test_a_worker_makes_no_other_key_for_a_class_of_a_script(place: Path) -> None:
    library = "import quorumcache\n@quorumcache.SyncClient('cluster.toml').cached\ndef score(loss): ...\n"
    (place / "library.py").write_text(library, encoding="utf-8")
    program = """
def is_refused(value, key):
    try:
        assert library.score.key_of(value) == key
    except Misuse as error:
        return "define it in a module" in str(error)
    return False

sys.path.append(os.getcwd())
import library
from joblib import Parallel, delayed
from quorumcache import Misuse

@dataclasses.dataclass(frozen=True)
class Rate:
    value: int

say(Parallel(2)(delayed(is_refused)(each, library.score.key_of(each)) for each in (Rate(1), Loss.L1)))
"""
    assert run_program(place, f"import sys\n{SCRIPT}{program}") == [[False, True]]


@pytest.mark.parametrize("kind", [Client, SyncClient])
def test_a_client_travels_with_its_settings_and_without_its_secret(team: LocalCluster, place: Path, kind: Any) -> None:
    client = kind("cluster.toml", key="writer.key", verify=True).namespace("exact", serializer=list[int], ttl=60)
    stored = pickle.dumps(client)
    seed = team.writers["default"].seed
    assert seed not in stored
    assert seed.hex().encode() not in stored
    one, other, same = (
        operations_of(getattr(each, "_twin", each))
        for each in (pickle.loads(stored), pickle.loads(stored), copy.copy(client))
    )
    assert (one.namespace, one.settings.ttl, one.serializer.kind, one.writer) == ("exact", 60, list[int], client.writer)
    assert one.engine.knowledge.verifies
    assert one.connection is other.connection is not same.connection


def test_a_client_of_the_environment_keeps_its_cluster(place: Path) -> None:
    program = """
        import pickle
        os.environ.pop("QUORUMCACHE_TEST", None)
        os.environ.update(QUORUMCACHE_CLUSTER="cluster.toml", QUORUMCACHE_KEY="writer.key")
        cache = SyncClient(timeout=60)
        del os.environ["QUORUMCACHE_CLUSTER"], os.environ["QUORUMCACHE_KEY"]
        os.chdir("/")
        with pickle.loads(stored := pickle.dumps(cache)) as first:
            first.set("k", b"v")
        say(pickle.loads(stored).get("k").decode())
    """
    assert run_program(place, program) == ["v"]


def test_a_client_travels_with_the_name_of_its_keys_variable(
    team: LocalCluster, place: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("SHOP_KEY", (place / "writer.key").read_text())
    client = pickle.loads(pickle.dumps(Client("cluster.toml", key="env:SHOP_KEY")))
    assert client.writer == team.writers["default"].public


def test_an_agent_on_demand_needs_no_working_directory(place: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (release := place / "release").mkdir()
    with monkeypatch.context() as patch:
        patch.chdir(release)
        release.rmdir()
        client = Client(place / "cluster.toml", key=place / "writer.key", agent="auto")
    assert client._recipe.resolved["agent"] == "auto"


def test_a_client_of_an_agent_travels_as_its_socket(tmp_path: Path) -> None:
    stored = pickle.dumps(Client(agent=tmp_path / "agent.sock"))
    assert b"agent.sock" in stored
    assert "agent" in repr(pickle.loads(stored))


def test_a_client_with_an_agent_on_demand_travels_as_its_paths(team: LocalCluster, place: Path) -> None:
    client = pickle.loads(pickle.dumps(Client("cluster.toml", key="writer.key", agent="auto")))
    assert client._recipe.resolved == {"cluster": place / "cluster.toml", "key": place / "writer.key", "agent": "auto"}
    assert client.writer == team.writers["default"].public


def test_a_client_that_was_given_a_secret_says_why_it_cannot_travel(team: LocalCluster, place: Path) -> None:
    encrypted = LocalCluster(namespaces=[NamespaceInfo("secret", encryption="client")])
    (place / "encrypted.toml").write_text(to_toml(encrypted.signed), encoding="utf-8")
    for text, client in (
        ("the key itself", SyncClient("cluster.toml", key=team.writers["default"])),
        ("data keys", SyncClient("encrypted.toml", data_keys=DataKeys.generate())),
    ):
        for each in (client, client.cached(lambda: b"")):
            with pytest.raises(Misuse, match=f"it was given {text}"):
                cloudpickle.dumps(each)


def test_a_worker_without_the_key_file_raises_at_the_call_and_can_pass_the_function_on(place: Path) -> None:
    function = SyncClient("cluster.toml", key="writer.key").cached(lambda: b"run", trust=["default"], cache_timeout=60)
    stored = cloudpickle.dumps(function)
    (place / "writer.key").rename(place / "away")
    stranded = pickle.loads(stored)
    for call in (stranded, stranded.invalidate):
        with pytest.raises(Misuse, match=r"same files: .*writer\.key"):
            call()
    (place / "away").rename(place / "writer.key")
    again, client = pickle.loads(cloudpickle.dumps((stranded, stranded._client)))
    with client:
        assert again() == b"run"


def test_a_worker_keeps_the_key_of_an_outer_list_that_has_changed(place: Path) -> None:
    seen = [1]
    function = Client("cluster.toml", key="writer.key").cached(lambda: seen)
    key = function.key_of()
    seen.append(2)
    assert pickle.loads(cloudpickle.dumps(function)).key_of() == key
    assert copy.deepcopy(function) is function


def test_a_child_process_knows_an_enum_that_its_script_has_under_another_name(monkeypatch: pytest.MonkeyPatch) -> None:
    script = ModuleType("__mp_main__")
    script.__file__ = "/scripts/train.py"
    monkeypatch.setitem(sys.modules, script.__name__, script)
    colour = vars(script)["Colour"] = enum.Enum("Color", "RED", module=script.__name__)
    in_parent = name_of_class(colour)
    monkeypatch.setattr(multiprocessing, "parent_process", lambda: True)
    assert name_of_class(colour) == in_parent
