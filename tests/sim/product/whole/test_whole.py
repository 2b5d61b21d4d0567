"""The workload `whole` leaves out no part of the client, and its model refuses wrong histories."""

import asyncio
import functools
import inspect
import re
import sys
from collections.abc import Callable
from typing import Any

import pytest

from quorumcache.client import Client, Lock, NearCache, SyncClient, Transaction, Watch
from quorumcache.client.collections.counter import CounterHandle
from quorumcache.client.collections.maps import MapHandle
from quorumcache.client.collections.sets import SetHandle
from quorumcache.client.collections.siblings import SiblingsHandle
from quorumcache.client.loaders.cached import CachedFunction
from quorumcache.client.sync import handles
from quorumcache.client.sync.loaders import SyncCachedFunction
from quorumcache.frameworks import django, flask
from quorumcache.frameworks.backend import Backend
from sim.product.command import main
from sim.product.plan import FOCUSES, plan_of
from sim.product.runner import run_seed
from sim.product.whole.action_run import MISSING, has
from sim.product.whole.aims import ACTIONS, AIMS, FEATURES
from sim.product.whole.model import FOR_EVER, Life, Span, Step, Value, unexplained
from sim.product.whole.records import COLLECTIONS
from sim.product.whole.users import Users
from sim.product.workloads import ONLY_BY_NAME, PARTS_OF_WHOLE, WORKLOADS, workload_of

HANDLES = (CounterHandle, SetHandle, MapHandle, SiblingsHandle)
#: Each option of their methods needs a call. The other classes pass the options on, or are a framework's.
WITH_OPTIONS = (Client, Lock, NearCache, Transaction, Watch, CachedFunction, *HANDLES)
BLOCKING = (
    SyncClient,
    SyncCachedFunction,
    *(x for name, x in vars(handles).items() if re.match("Sync(?!Handle)", name)),
)
BACKENDS = (Backend, django.QuorumCache, flask.QuorumCache)
WITH_MANY_OPTIONS = (
    "loaders.load",
    "edges.visit",
    "near.near_get",
    "backends.read",
    "backends.write",
    "collections.merge",
)
SECOND = 1_000_000
#: Only the workload `outbox` has dead letters and bounds.
ELSEWHERE = {"Client.outbox(max_age)", "Client.outbox(bytes_max)"}
#: Flask-Caching calls it to make the backend.
NO_CALL = {"flask.factory"}


def spy_on(owner: type, name: str, unused: set[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """Add a method, or each of its parameters, to `unused`. Calls by the workload take them out."""
    member = inspect.getattr_static(owner, name)
    method: Callable[..., Any] = getattr(member, "__func__", member)
    if not inspect.isfunction(method) or (method.__doc__ or "").startswith(("Deprecated", "Internal")):
        return
    signature = inspect.signature(method)
    title = f"{owner.__module__.rpartition('.')[2] if owner in BACKENDS else owner.__name__}.{name}"
    options = signature.parameters.keys() - {"kwargs", "_unknown"} if owner in WITH_OPTIONS else set()
    unused.update([title, *(f"{title}({each})" for each in options)])

    @functools.wraps(method)
    def spy(*args: Any, **kwargs: Any) -> Any:
        if owner not in WITH_OPTIONS or re.search(r"\.whole|client\.sync", sys._getframe(1).f_globals["__name__"]):
            given = signature.bind(*args, **kwargs).arguments
            unused.difference_update(f"{title}({x})" for x in given if given[x] is not signature.parameters[x].default)
            unused.discard(title)
        return method(*args, **kwargs)

    monkeypatch.setattr(owner, name, classmethod(spy) if isinstance(member, classmethod) else spy)


@pytest.mark.thorough
@pytest.mark.timeout(900)
def test_each_public_method_and_option_has_an_action(monkeypatch: pytest.MonkeyPatch) -> None:
    unused = set[str]()
    spy_on(Client, "__init__", unused, monkeypatch)
    for owner in (*WITH_OPTIONS, *BLOCKING, *BACKENDS):
        for name in list(vars(owner)) if owner in BACKENDS else dir(owner):
            if not name.startswith("_"):
                spy_on(owner, name, unused, monkeypatch)
    unused -= ELSEWHERE | NO_CALL

    async def long_tour(users: Users, _main: str) -> None:
        """Try the actions again and again in new programs. Otherwise a rare argument could take a hundred seeds."""
        for space in ("exact", *COLLECTIONS, "locks", "default") * 3:
            for program in users._programs:
                program.begin(program.close)
            users._programs = [users._start() for _ in users._programs]
            for name, action in ACTIONS.items():
                is_wanted = (
                    action.weight and space in action.spaces and (space != "default" or "exact" not in action.spaces)
                )
                for _ in range(4 if name in WITH_MANY_OPTIONS else 1):
                    if is_wanted and unused and not name.startswith("redis"):
                        await users.insist(action.act, users.records.family(space))
        if users.records.stage.plan.focus == "watches":
            await tour(users, "default")

    tour = Users.tour
    monkeypatch.setattr(Users, "tour", long_tour)
    monkeypatch.setattr(Users, "rush", lambda users: asyncio.sleep(1))
    calm = {"long_chance": 0, "node_fault_s": 0, "admin_command": "nothing", "ballast_kib": 0, "duels_count": 0}
    for seed in range(30):
        focus, route = "exact" if seed % 4 else "watches", "agent" if seed % 4 == 1 else "direct"
        calm["has_cut_sites"] = seed == 0
        result = run_seed(seed, "whole", focus=focus, driver="both", route=route, shape="four", drill="none", **calm)
        assert not result.violations
        if not unused:
            return
    pytest.fail(f"add these to an action in sim/product/whole/: {sorted(unused)}")


def test_seeds_choose_each_workload_and_mostly_whole() -> None:
    names = list(map(workload_of, range(1000)))
    assert set(names) == WORKLOADS.keys() - PARTS_OF_WHOLE - set(ONLY_BY_NAME)
    assert names.count("whole") > 100 * names.count("peaks")


def test_the_first_seeds_aim_at_each_feature() -> None:
    aimed = {plan_of(seed).focus for seed in range(50) if workload_of(seed) == "whole"}
    assert aimed == FEATURES.keys() == set(FOCUSES)


def test_contributing_names_each_aim(pytestconfig: pytest.Config) -> None:
    text = (pytestconfig.rootpath / "CONTRIBUTING.md").read_text()
    assert [name for name in AIMS.keys() - ACTIONS.keys() if f"`{name}`" not in text] == []


def test_an_aim_gets_many_calls_and_threads_use_the_blocking_driver(capsys: pytest.CaptureFixture[str]) -> None:
    settings = ("driver=blocking", "route=direct", "admin_command=nothing", "long_chance=0", "ballast_kib=0")
    assert main(["run", "0", "--aim", "exact.append", "--trace", *(f"--set={each}" for each in settings)]) == 0
    printed = capsys.readouterr().out
    assert printed.count(" append in exact") > 3 * printed.count(" cas in exact")
    assert "frames of blocking drivers" in printed


def write(start_s: int, end_s: int | None, content: str, ttl_s: int = 0, **more: Any) -> Step:
    span = Span(start_s * SECOND) if end_s is None else Span(start_s * SECOND, end_s * SECOND)
    value = Value(content, Life(span, ttl_s) if ttl_s else FOR_EVER)
    return Step("", span, {}, {"k": lambda old: value}, end_s is not None, overwrites=True, **more)


def read(at_s: int, content: str) -> Step:
    return Step("", Span(at_s * SECOND, at_s * SECOND + 1), {"k": has(content)}, {})


@pytest.mark.parametrize(
    ("steps", "right", "wrong"),
    [
        ([write(0, 1, "a"), write(2, 3, "b")], "b", "a"),
        ([write(0, 1, "a"), write(2, 20, "b"), read(4, "b")], "b", "a"),
        ([write(0, None, "a"), write(2, 3, "b")], "a", MISSING),
        ([write(0, None, "a"), read(1, "a"), write(2, 3, "b")], "b", "a"),
        ([write(0, None, "a", is_leased=True), write(2, 3, "b")], "b", "a"),
        ([write(0, 1, "a", ttl_s=5)], MISSING, "a"),
        ([write(0, 1, "a", ttl_s=15)], "a", MISSING),
    ],
)
def test_the_model_tells_a_right_read_from_a_wrong_one(steps: list[Step], right: str, wrong: str) -> None:
    assert unexplained([*steps, read(10, right)]) == ""
    assert unexplained([*steps, read(10, wrong)])


def test_the_model_keeps_the_order_of_deferred_writes() -> None:
    first = write(0, 5, "a")
    assert unexplained([first, write(1, 5, "b"), read(10, "a")]) == ""
    assert unexplained([first, write(1, 5, "b", follows=[first]), read(10, "a")])
