"""The workload `whole` leaves out no part of the client, and its model refuses wrong histories."""

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any

import pytest

from quorumcache.client import Client, Lock, NearCache, Transaction, Watch
from quorumcache.client.collections.counter import CounterHandle
from quorumcache.client.collections.handle import Handle
from quorumcache.client.collections.maps import MapHandle
from quorumcache.client.collections.sets import SetHandle
from quorumcache.client.collections.siblings import SiblingsHandle
from quorumcache.client.loaders.cached import CachedFunction
from sim.product.runner import run_seed
from sim.product.whole.action_run import MISSING, has
from sim.product.whole.model import FOR_EVER, Life, Span, Step, Value, unexplained
from sim.product.whole.users import Users
from sim.product.workloads import ONLY_BY_NAME, PARTS_OF_WHOLE, WORKLOADS, workload_of

HANDLES = (CounterHandle, SetHandle, MapHandle, SiblingsHandle)
PUBLIC = (Client, Lock, NearCache, Transaction, Watch, CachedFunction, *HANDLES)
SECOND = 1_000_000
#: The methods that have a workload of their own.
ELSEWHERE = {"outbox": ".workloads.outbox", "scope": ".workloads.scopes", "barrier": ".workloads.scopes"}


def spy_on(owner: type, name: str, unused: set[str], monkeypatch: pytest.MonkeyPatch) -> None:
    """Add a method and its parameters to `unused`. Calls by the workload itself take them out."""
    member = inspect.getattr_static(owner, name)
    method: Callable[..., Any] = getattr(member, "__func__", member)
    if not inspect.isfunction(method) or (method.__doc__ or "").startswith(("Deprecated", "Internal")):
        return
    signature, title = inspect.signature(method), f"{owner.__name__}.{name}"
    deprecated = {"strict"} if issubclass(owner, Handle) else set()
    unused.update(f"{title}({each})" for each in signature.parameters.keys() - deprecated - {"kwargs"})

    @functools.wraps(method)
    def spy(*args: Any, **kwargs: Any) -> Any:
        if ELSEWHERE.get(name, ".whole") in sys._getframe(1).f_globals["__name__"]:
            given = signature.bind(*args, **kwargs).arguments
            unused.difference_update(f"{title}({x})" for x in given if given[x] is not signature.parameters[x].default)
        return method(*args, **kwargs)

    monkeypatch.setattr(owner, name, classmethod(spy) if isinstance(member, classmethod) else spy)


@pytest.mark.thorough
@pytest.mark.timeout(600)
def test_seeds_use_each_public_method_and_give_each_option_another_value(monkeypatch: pytest.MonkeyPatch) -> None:
    unused = set[str]()
    spy_on(Client, "__init__", unused, monkeypatch)
    for owner in PUBLIC:
        for name in dir(owner):
            if not name.startswith("_"):
                spy_on(owner, name, unused, monkeypatch)
    tour = Users.tour

    async def long_tour(users: Users, _main: str) -> None:
        """Try each action several times. Otherwise a rare argument could take a hundred seeds."""
        for space in list(dict.fromkeys(users.spaces)) * 3:
            await tour(users, space)

    monkeypatch.setattr(Users, "tour", long_tour)
    assert not run_seed(127, "outbox").violations
    assert not run_seed(127, "scopes").violations
    for seed in range(80):
        workload = "workers" if seed % 4 == 3 else "whole"
        result = run_seed(seed, workload, long_chance=0, node_fault_s=0, admin_command="nothing")
        assert not result.violations, result.replay
        if not unused:
            return
    pytest.fail(f"add these to an action in sim/product/whole/: {sorted(unused)}")


def test_seeds_choose_each_workload_and_mostly_whole() -> None:
    names = list(map(workload_of, range(1000)))
    assert set(names) == WORKLOADS.keys() - PARTS_OF_WHOLE - set(ONLY_BY_NAME)
    assert names.count("whole") > 100 * names.count("peaks")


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
