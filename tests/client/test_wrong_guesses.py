"""A wrong first guess leads to the right name."""

import inspect
import math
import subprocess
import sys
from pathlib import Path

import pytest

from quorumcache import Client, SyncClient
from quorumcache.client.redis_names import INSTEAD, ONLY_IN_GATEWAY
from quorumcache.testing import LocalCluster
from quorumcache.testing.guesses import EXAMPLES


@pytest.mark.parametrize("kind", [Client, SyncClient])
def test_a_method_of_redis_py_names_our_way(kind: type) -> None:
    client = object.__new__(kind)
    for name, advice in (INSTEAD | dict.fromkeys(ONLY_IN_GATEWAY, "quorumcache gateway")).items():
        with pytest.raises(AttributeError) as caught:
            getattr(client, name)
        assert advice in str(caught.value)
        assert name not in dir(client)
    with pytest.raises(AttributeError, match=r"has no attribute 'gett'$"):
        client.gett  # noqa: B018


async def test_each_advice_runs() -> None:
    async with LocalCluster(f=0, tls=False) as cluster:
        client = await cluster.client()
        names = {"client": client, "exact": client.namespace("exact"), "math": math, "pattern": "k*"}
        names |= {"key": "k", "keys": ["k"], "items": {"k": b"1"}, "value": b"1", "member": "m", "name": "n"}
        names |= {"names": ["n"], "seconds": 60, "ttl": 60, "amount": 2}
        results = {}
        for theirs, ours in INSTEAD.items():
            result = eval(ours, names)
            results[theirs] = await result if inspect.isawaitable(result) else result
        assert (results["decrby"], results["hgetall"]) == (0, {"n": b"1"})


def test_a_verb_of_a_timeline_points_to_a_sentence_that_inject_takes() -> None:
    with LocalCluster(live=True, tls=False) as cluster:
        client = cluster.sync_client()
        for verb in (*(verb for verb in EXAMPLES if verb not in dir(cluster)), "isolate"):
            with pytest.raises(AttributeError, match="live=True") as caught:
                getattr(cluster, verb)
            cluster.inject(str(caught.value).split('"')[1])
            while "lie" in str(caught.value) and not cluster.run(cluster.lies_told()):
                client.set("k", b"v")
                assert client.get("k") == b"v"
            cluster.inject("heal")


def _python(*arguments: str, directory: Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run([sys.executable, *arguments], cwd=directory, capture_output=True, text=True, check=False)


def test_quorumcache_sim_is_the_simulator() -> None:
    import quorumcache.sim.study.sweep

    import sim.study.sweep

    assert quorumcache.sim is sim
    assert sys.modules["quorumcache.sim.study.sweep"] is sys.modules["sim.study.sweep"]


def test_a_users_own_sim_is_not_taken_for_the_simulator(tmp_path: Path) -> None:
    (tmp_path / "sim.py").write_text("import quorumcache.sim")
    assert "sim.py hides the simulator" in _python("sim.py", directory=tmp_path).stderr


@pytest.mark.parametrize("kind", [Client, SyncClient])
def test_the_hints_leave_the_getattr_of_a_mixin_alone(kind: type) -> None:
    class Fallback:
        def __getattr__(self, name: str) -> str:
            return f"own {name}"

    client = object.__new__(type("Own", (kind, Fallback), {}))
    assert (client.hgetall, client.other) == ("own hgetall", "own other")


def test_a_missing_attribute_stays_an_attribute_error_if_a_tracer_wraps_it(monkeypatch: pytest.MonkeyPatch) -> None:
    wrapped = SyncClient.__getattr__
    monkeypatch.setattr(SyncClient, "__getattr__", lambda client, name: wrapped(client, name))
    assert not hasattr(object.__new__(SyncClient), "nothing")


@pytest.mark.parametrize("kind", [Client, SyncClient])
@pytest.mark.parametrize(
    ("theirs", "ours"), [("memoize", "cached"), ("put", "set"), ("get_prefix", "keys"), ("watch_prefix", "watch")]
)
def test_a_method_of_another_library_names_ours(kind: type, theirs: str, ours: str) -> None:
    with pytest.raises(AttributeError, match=rf"client\.{ours}\("):
        getattr(object.__new__(kind), theirs)
