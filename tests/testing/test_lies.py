"""Each named lie is told about keys of each type, by real nodes and in the simulator."""

import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import sim
from quorumcache import Client, Misuse
from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo
from quorumcache.testing import LocalCluster
from quorumcache.testing.behaviours import BEHAVIOURS, Behaviour
from quorumcache.testing.pytest_plugin import NoLieWarning

KINDS = ("register", "exact", "counter", "set", "map", "siblings")
#: The other lies treat all requests alike.
ABOUT_ENTRIES = ("stale", "forged-value", "forged-stamp", "corrupted-certificate", "lying-floor", "withholds-values")


async def change_and_read(client: Client, kind: str, key: str, number: int) -> None:
    if kind == "counter":
        await client.counter(key).add()
        assert await client.counter(key).value() == number
    elif kind == "set":
        await client.set_(key).add(f"member {number}")
        assert len(await client.set_(key).members()) == number
    elif kind == "map":
        await client.map_(key).set("name", number)
        assert await client.map_(key).get("name") == number
    elif kind == "siblings":
        await client.siblings(key).write(number, (await client.siblings(key).read()).context)
        assert await client.siblings(key).values() == [number]
    else:
        await client.set(key, number)
        assert await client.get(key) == number


def record_lies(monkeypatch: pytest.MonkeyPatch) -> list[m.Request]:
    """Return a list that gets each request whose reply a `Behaviour` changes."""
    requests, tell = [], Behaviour.tell

    def recording(self: Behaviour, node: Any, request: m.Request, honest: m.Reply) -> m.Reply | None:
        reply = tell(self, node, request, honest)
        if reply != honest:
            requests.append(request)
        return reply

    monkeypatch.setattr(Behaviour, "tell", recording)
    return requests


@pytest.mark.parametrize("lie", [*ABOUT_ENTRIES, "equivocating-grants"])
async def test_a_real_node_lies_about_each_type(lie: str, monkeypatch: pytest.MonkeyPatch) -> None:
    requests, spaces = record_lies(monkeypatch), [NamespaceInfo(kind, type=kind) for kind in KINDS]
    wanted = m.Read if lie in ABOUT_ENTRIES else m.Prepare | m.VoteAll | m.LockAll | m.Vote | m.Lock
    async with LocalCluster(namespaces=spaces, byzantine={1: lie}, tls=False, shards=4) as cluster:
        for kind in KINDS:
            for number in range(1, 100):
                # A new client has no reason to avoid the liar.
                async with await cluster.client(namespace=kind, serializer="json") as client:
                    for _ in range(number % 4):  # Nodes take turns in sending values, so shift the liar's turn.
                        await client.namespace("default").get("other")
                    for step in (1, 2, 3):
                        await change_and_read(client, kind, f"k{number}", step)
                if any(isinstance(each, wanted) and kind in repr(each) for each in requests):
                    break
            else:
                pytest.fail(f"no lie about the type {kind}")


@pytest.mark.parametrize(("feature", "sign"), [("types", "counter"), ("exact", "exact"), ("primary", "Get(")])
@pytest.mark.parametrize(
    "lie", [x if x == "stale" else pytest.param(x, marks=pytest.mark.thorough) for x in ABOUT_ENTRIES]
)
def test_the_simulator_runs_the_same_code(lie: str, feature: str, sign: str, monkeypatch: pytest.MonkeyPatch) -> None:
    requests = record_lies(monkeypatch)
    config = sim.SimConfig(features=(feature,), liars=1, byzantine_writers=0, operations=80, lie_percent=100)
    for seed in range(1, 20):
        assert not sim.run(config, seed, lies=[lie]).violations
        if any(sign in repr(each) for each in requests if m.slots_read_by(each)):
            return
    pytest.fail(f"no lie with the feature {feature}")


@pytest.mark.parametrize("processes", [False, pytest.param(True, marks=pytest.mark.thorough)])
async def test_a_late_liar_shows_earlier_values_and_its_count_outlives_it(processes: bool) -> None:
    async with LocalCluster(byzantine={1: "honest"}, tls=False, processes=processes) as cluster:
        client = await cluster.client()
        for value in (b"old", b"older", b"new"):
            await client.set("k", value)
        assert await cluster.lies_told() == 0
        await cluster.make_byzantine(1, "stale")
        while not (told := await cluster.lies_told(1)):
            assert await client.get("k") == b"new"
        await cluster.kill(1)
        await cluster.restart(1)
    assert await cluster.lies_told() >= told > await cluster.lies_told(0) == 0
    with pytest.raises(Misuse, match="no node"):
        await cluster.lies_told(4)


async def test_a_registered_subclass_lies(monkeypatch: pytest.MonkeyPatch) -> None:
    class Deaf(Behaviour):
        name = "deaf"

        def twist(self, node: Any, request: m.Request, reply: m.Reply) -> m.Reply | None:
            return None if isinstance(request, m.Prepare) else reply

    monkeypatch.setitem(BEHAVIOURS, Deaf.name, Deaf)
    async with LocalCluster(byzantine={1: "deaf"}, tls=False) as cluster:
        await (await cluster.client()).set("k", b"v")
    assert await cluster.lies_told() > 0


async def test_our_tests_fail_if_their_liar_told_no_lie() -> None:
    with pytest.raises(NoLieWarning, match="node 1 had the behaviour 'stale'"):
        async with LocalCluster(byzantine={1: "stale", 2: "honest"}, tls=False):
            pass


@pytest.mark.thorough
def test_the_plugin_warns_if_a_liar_told_no_lie(tmp_path: Path) -> None:
    (tmp_path / "conftest.py").write_text('pytest_plugins = ["quorumcache.testing.pytest_plugin"]')
    (tmp_path / "test_own.py").write_text(
        "async def test_own(quorumcache_cluster): await quorumcache_cluster.make_byzantine(1, 'stale')"
    )
    command = [sys.executable, "-m", "pytest", "-o", "asyncio_mode=auto"]
    assert "NoLieWarning: node 1" in subprocess.check_output(command, cwd=tmp_path, text=True)
