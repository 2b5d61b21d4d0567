"""A call gets a result only if its arguments, outer variables and code are the same. An invalidation ends them all."""

import asyncio
import dataclasses
import functools
import math
import pickle
import sys
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

from quorumcache import Misuse
from quorumcache.client.loaders.function_keys import FunctionKeys, Known
from quorumcache.client.loaders.labels import RIVAL_S
from quorumcache.testing import LocalCluster
from tests.support.backups import options_for, run_beside
from tests.support.slow_rows import calmly, two_clients


class Shop:
    """A database, and the releases of a module that reads it. A result names its release and the database's row."""

    def __init__(self, module: str = "shop") -> None:
        self.row, self.runs, self.seconds, self.error = "old", [], 0.0, None
        self._scope = {"__name__": module, "__file__": "shop.py", "read": self._read}

    async def _read(self, release: str) -> str:
        self.runs.append(release)
        if self.error:
            raise self.error
        return await asyncio.sleep(self.seconds, f"{release} {self.row}")

    def function(self, release: str, default: object = None) -> Any:
        scope: dict[str, Any] = self._scope | {"default": default}
        exec(f"async def load(ids, context=default):\n    return await read({release!r})", scope)
        return scope["load"]

    def release(self, client: Any, name: str, **options: Any) -> Any:
        return client.cached(**{"eagerness": 0} | options)(self.function(name))


async def in_turn(*functions: Any, argument: object = 7) -> list[Any]:
    """Call each function, and give its result the time to be stored."""
    return [await asyncio.sleep(1, await function(argument)) for function in functions]


async def keys_in(client: Any) -> list[str]:
    return [key async for key in client.keys("")]


async def both_releases(cluster: Any, shop: Shop, namespace: str = "default", **options: Any) -> tuple[Any, Any, Any]:
    """Return a client and two releases that run at once. The result of "b" is stored beside that of "a"."""
    one, other = await two_clients(cluster, namespace)
    a, b = shop.release(one, "a", **options), shop.release(other, "b", **options)
    await asyncio.sleep(1)
    assert await in_turn(a, b, a, b) == ["a old", "b old"] * 2
    assert shop.runs == ["a", "b"]
    return one, a, b


# --- two labels ---


@pytest.mark.parametrize("ttl", [None, 300])
def test_in_a_rolling_deploy_each_release_gets_its_own_results_and_loads_at_most_twice(ttl: int | None) -> None:
    async def program(cluster: Any) -> None:
        shop, (one, other) = Shop(), await two_clients(cluster)
        old = shop.release(one, "a", ttl=ttl)
        await in_turn(old)
        new = shop.release(other, "b", ttl=ttl)
        assert await in_turn(*[new, old] * 10) == ["b old", "a old"] * 10
        assert shop.runs == ["a", "b", "a"]

    calmly(program)


ENDINGS = {
    "invalidate": lambda client, load: load.invalidate(7),
    "delete": lambda client, load: client.delete(load.key_of(7)),
    "set": lambda client, load: client.set(load.key_of(7), "other"),
    "clear": lambda client, load: load.clear(),
    "prefix": lambda client, load: client.delete_prefix("shop."),
    "pattern": lambda client, load: client.delete_pattern("shop.load:" + "?" * 32),
}


@pytest.mark.parametrize("namespace", ["default", "exact"])
@pytest.mark.parametrize("how", ENDINGS)
def test_each_write_of_the_key_ends_the_results_of_all_labels(how: str, namespace: str) -> None:
    async def program(cluster: Any) -> None:
        client, a, b = await both_releases(cluster, shop := Shop(), namespace)
        shop.row = "new"
        await ENDINGS[how](client, a)
        assert await in_turn(a, b) == ["a new", "b new"]

    calmly(program)


@pytest.mark.parametrize("how", [*ENDINGS, "tag"])
def test_a_slow_run_beside_the_key_does_not_outlive_an_invalidation(how: str) -> None:
    """That holds beside a node with old answers, even if the key gets an equal result again."""

    async def program(cluster: Any) -> None:
        shop, (one, other) = Shop(), await two_clients(cluster)
        a, b = shop.release(one, "a", tags=["all"]), shop.release(other, "b", tags=["all"])
        await asyncio.sleep(1)
        await in_turn(a)
        shop.seconds = 25
        slow = asyncio.ensure_future(b(7))
        await asyncio.sleep(1)
        shop.seconds = 0
        await (one.invalidate_tags("all") if how == "tag" else ENDINGS[how](one, a))
        await in_turn(a)
        shop.row = "new"
        await slow
        assert await in_turn(b) == ["b new"]

    calmly(program, lies={"n0": "stale"})


def test_a_result_beside_ends_when_the_keys_entry_expires() -> None:
    async def program(cluster: Any) -> None:
        shop, (one, other) = Shop(), await two_clients(cluster)
        a, b = shop.release(one, "a", ttl=10), shop.release(other, "b", ttl=3600)
        await asyncio.sleep(1)
        await in_turn(a, b)
        shop.row = "new"
        await asyncio.sleep(30)
        await a.invalidate(7)  # The key has no entry by now.
        assert await in_turn(a, b, b) == ["a new", "b new", "b new"]
        assert shop.runs == ["a", "b"] * 2

    calmly(program)


def test_a_result_beside_ends_when_the_keys_entry_is_evicted() -> None:
    async def program(cluster: Any) -> None:
        shop, (client, other) = Shop(), await two_clients(cluster)
        a, b = shop.release(client, "a"), shop.release(other, "b")

        async def fill(prefix: str, *used: str) -> None:
            for number in range(20):
                pages = {f"{prefix}:{number}:{at}": "x" * 10_000 for at in range(10)}
                await client.set_many(pages)
                for _ in range(2):
                    await client.get_many([*pages, *used])
                await asyncio.sleep(1)

        await fill("early")
        await in_turn(a)
        await b(7)
        beside = f"{b.key_of(7)}~{b._prepare((7,), {})[1].label_hash.hex()}"
        for turn in "123":
            await fill(turn, beside)
        assert [key for key in await keys_in(client) if key.startswith("shop")] == [beside]
        shop.row = "new"
        assert await in_turn(a, b) == ["a new", "b new"]

    calmly(program, memory_mib=1)


def test_in_an_outage_each_label_runs_its_own_code_and_no_caller_joins_an_outdated_run() -> None:
    async def program(cluster: Any) -> None:
        shop, (client, _) = Shop(), await two_clients(cluster)
        a, b = shop.release(client, "a"), shop.release(client, "b")
        cluster.inject("cut n0; cut n1")
        shop.seconds = 60
        early = asyncio.gather(a(7), b(7), b(7))
        await asyncio.sleep(10)
        shop.row, shop.seconds = "new", 0
        await asyncio.gather(a.invalidate(7), return_exceptions=True)
        assert await in_turn(a, b) == ["a new", "b new"]
        assert await early == ["a old", "b old", "b old"]
        assert shop.runs == ["a", "b"] * 2

    calmly(program)


async def test_a_restore_brings_no_result_beside_the_key_back(tmp_path: Path) -> None:
    async with LocalCluster(f=0, tls=False, op_time=20) as cluster:
        client, a, b = await both_releases(cluster, shop := Shop(), cache_timeout=30)
        options = options_for(cluster, tmp_path / "cluster")
        await run_beside("backup", tmp_path / "backup", *options)
        await client.clear()
        await run_beside("restore", tmp_path / "backup", *options)
        shop.row = "new"
        assert [await a(7), await b(7)] == ["a old", "b new"]


def test_a_long_key_has_room_for_its_label() -> None:
    async def program(cluster: Any) -> None:
        shop = Shop("é" * 490)
        await both_releases(cluster, shop)

    calmly(program)


# --- room and lives ---


@pytest.mark.parametrize(("namespace", "ttl"), [("default", None), ("exact", None), ("default", 86_400)])
def test_five_edits_need_no_more_room_than_one(namespace: str, ttl: int | None) -> None:
    async def program(cluster: Any) -> None:
        shop, (client, _) = Shop(), await two_clients(cluster, namespace)
        for name in "abcde":
            assert await in_turn(shop.release(client, name, ttl=ttl)) == [f"{name} old"]
        assert len(await keys_in(client)) == 1

    calmly(program)


def test_an_invalidated_result_beside_the_key_leaves_the_cache_within_minutes() -> None:
    async def program(cluster: Any) -> None:
        client, a, _ = await both_releases(cluster, Shop())
        await a.invalidate(7)
        await asyncio.sleep(RIVAL_S)
        assert await keys_in(client) == []

    calmly(program)


@pytest.mark.parametrize(("ttl", "run_s", "pause_s"), [(600, 0, 550), (60, 36, 1), (None, 0, 900)])
def test_an_edited_script_keeps_its_result_however_long_the_former_one_lives(
    ttl: Any, run_s: int, pause_s: int
) -> None:
    async def program(cluster: Any) -> None:
        shop, (client, _) = Shop("__main__"), await two_clients(cluster)
        await shop.release(client, "a", ttl=ttl)(7)
        await asyncio.sleep(0.45 * (ttl or 60))
        shop.seconds = run_s
        for _ in range(2):
            await shop.release(client, "b", ttl=ttl)(7)
            await asyncio.sleep(pause_s)
        assert shop.runs == ["a", "b"]

    calmly(program)


def test_stale_hides_an_error_after_an_edit() -> None:
    async def program(cluster: Any) -> None:
        shop, (client, _) = Shop(), await two_clients(cluster)
        await in_turn(shop.release(client, "a", ttl=6, stale=60))
        edited = shop.release(client, "b", ttl=6, stale=60)
        await edited(7)
        await asyncio.sleep(30)
        shop.error = ConnectionError()
        assert await edited(7) == "b old"

    calmly(program)


def test_only_the_proof_of_a_result_beside_the_key_has_a_longer_key() -> None:
    async def program(cluster: Any) -> None:
        _, a, b = await both_releases(cluster, Shop())
        key, proofs = a.key_of(7).encode(), [await a.proof(7), await b.proof(7)]
        assert [(key in proof, key + b"~" in proof) for proof in proofs] == [(True, False), (True, True)]

    calmly(program)


# --- what does not count ---


@dataclasses.dataclass
class Context:
    worker: int


def test_the_default_object_of_a_modules_function_is_state() -> None:
    async def program(cluster: Any) -> None:
        shop, clients = Shop(), await two_clients(cluster)
        await in_turn(*(client.cached(shop.function("a", Context(number))) for number, client in enumerate(clients)))
        assert shop.runs == ["a"]

    calmly(program)


def traced(function: Any) -> Any:
    @functools.wraps(function)
    async def call(*args: Any, **kwargs: Any) -> Any:
        return await function(*args, **kwargs)

    return call


def test_a_reader_without_tracing_gets_the_results_of_a_process_with_it() -> None:
    async def program(cluster: Any) -> None:
        shop, (writer, _), reader = Shop(), await two_clients(cluster), await cluster.client(None, serializer="json")
        await in_turn(writer.cached(traced(shop.function("a"))), reader.cached(shop.function("a")))
        assert shop.runs == ["a"]

    calmly(program)


def first[T](items: list[T]) -> T:
    return cast(T, items[0])


def test_a_type_parameter_an_outer_counter_and_a_local_import_need_no_key() -> None:
    def with_counter(counts: Counter[str]) -> Any:
        return lambda: counts["tea"]

    def with_import() -> Any:
        from os import environ

        keys = FunctionKeys(lambda: environ["HOME"], None, Known())
        keys.check_closure()
        return keys

    def place(function: Any, *arguments: Any) -> Any:
        keys = FunctionKeys(function, None, Known())
        keys.check_closure()
        return keys.place_of(arguments, {})

    assert place(first, [3]) != place(first, [4])
    assert place(with_counter(Counter(tea=1))) == place(with_counter(Counter(tea=1))) != place(with_counter(Counter()))
    assert with_import().place_of((), {}) == with_import().place_of((), {})


def test_two_classes_from_type_in_a_script_share_no_result() -> None:
    keys = FunctionKeys(first, None, Known())
    plans = [type("Plan", (), {"rate": rate, "__module__": "__main__"}) for rate in (7, 7, 19)]
    one, same, other = (keys.place_of((plan,), {}) for plan in plans)
    assert one == same != other


# --- options ---


def test_a_timeout_without_any_ttl_is_refused() -> None:
    """In Django and Flask, `timeout` is the time to live."""

    async def program(cluster: Any) -> None:
        client, _ = await two_clients(cluster)
        with pytest.raises(Misuse, match=r"ttl=60\b.*ttl=math\.inf"):
            await client.get_or_set("price", lambda: 3, timeout=60)
        with pytest.raises(Misuse, match=r"ttl=60\b.*ttl=math\.inf"):
            client.cached(timeout=60)
        assert await client.get_or_set("a", lambda: 3, math.inf, timeout=60) == 3
        assert await client.namespace(ttl=5).get_or_set("b", lambda: 3, timeout=60) == 3

    calmly(program)


async def test_the_first_result_that_is_too_large_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    async with LocalCluster(f=0, tls=False, value_bytes_max=100) as cluster:
        assert await (await cluster.client()).get_or_set("k", lambda: bytes(101)) == bytes(101)
    assert "above the size limit" in caplog.text


class Model:
    loads_count = 0

    def __reduce__(self) -> Any:
        return _loaded_model, ()


def _loaded_model() -> str:
    Model.loads_count += 1
    return "evil"


@pytest.mark.parametrize("padding", [0, 1_100_000], ids=["small", "large"])
def test_a_function_with_trust_never_loads_another_writers_pickle(padding: int) -> None:
    evil = [Model(), bytes(padding)]

    def function_of(client: Any, result: Any, writer: str) -> Any:
        scope = {"__name__": "models", "result": result}
        exec("async def fit(rate): return result", scope)
        return client.cached(serializer="pickle", trust=[writer])(scope["fit"])

    async def program(cluster: Any) -> None:
        ada, eve = [await cluster.client(name) for name in ("ada", "eve")]
        fit, forged = function_of(ada, "good", "ada"), function_of(eve, evil, "eve")
        await asyncio.sleep(1)
        beside = f"{fit.key_of(1)}~{fit._prepare((1,), {})[1].label_hash.hex()}"
        for attack in (
            lambda: eve.set(fit.key_of(1), pickle.dumps(evil)),
            lambda: eve.set_many(dict.fromkeys([fit.key_of(1), beside], pickle.dumps(evil))),
            lambda: forged(1),
        ):
            await attack()
            await asyncio.sleep(1)
            Model.loads_count = 0  # The attacker has loaded its own result.
            assert await in_turn(fit, fit, argument=1) == ["good"] * 2
            assert Model.loads_count == 0

    calmly(program, writers=["ada", "eve"])


_AROUND = (
    "def make(used):\n    {}\n    @cache.cached(ttl=600)\n    async def load(x):\n        return {}\n    return load\n"
)


@pytest.mark.parametrize(
    ("source", "edits"),
    [
        (_AROUND.format("from site_$ import tenant", "tenant.name") + "load = make(0)", ("a", "b")),
        (_AROUND.format("pass", "used(x)") + "def rate(x, by=$): return x * by\nload = make(rate)", ("2", "3")),
        (_AROUND.format("pass", "(lambda $)(a=x, b=1)") + "load = make(0)", ("a, b: a - b", "b, a: b - a")),
    ],
    ids=["an import", "the default of an outer function", "the parameters of an inner function"],
)
async def test_an_edit_beside_the_bytecode_gets_its_own_result(
    source: str, edits: tuple[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "ab":
        monkeypatch.setitem(sys.modules, f"site_{name}", SimpleNamespace(tenant=SimpleNamespace(name=name)))
    async with LocalCluster(f=0, tls=False) as cluster:
        for edit in edits:
            scope = {"__name__": "shop", "cache": await cluster.client(serializer="json")}
            exec(source.replace("$", edit), scope)
            assert await in_turn(scope["load"]) == await in_turn(scope["load"].__wrapped__)


async def test_a_parameter_is_not_imported_because_a_caller_has_imported_its_name() -> None:
    def make(cache: Any, stdout: Any) -> Any:
        return cache.cached(lambda: stdout.name)

    def job(cache: Any) -> Any:
        from sys import stdout

        return (lambda: make(cache, stdout))()

    async with LocalCluster(f=0, tls=False) as cluster:
        with pytest.raises(Misuse, match="the outer variable stdout"):
            job(await cluster.client())


_RUNS: list[str] = []


async def test_functions_that_each_request_decorates_keep_their_results() -> None:
    @dataclasses.dataclass(frozen=True)
    class Tenant:
        name: str

    async def handle(cache: Any, tenant: Tenant) -> None:
        @cache.cached(ttl=600)
        async def load(_: object) -> str:
            _RUNS.append(tenant.name)
            return tenant.name

        assert await in_turn(load) == [tenant.name]

    _RUNS.clear()
    async with LocalCluster(f=0, tls=False) as cluster:
        cache = await cluster.client(serializer="json")
        await asyncio.sleep(1)
        for name in "ab" * 5:
            await handle(cache, Tenant(name))
    assert _RUNS == ["a", "b"]
