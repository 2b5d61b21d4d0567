"""Each public call obeys its timeout while the nodes are silent. The calls are found by inspection."""

import asyncio
import inspect
from contextlib import suppress
from functools import partial
from types import SimpleNamespace

from quorumcache import OutcomeUnknown, Unavailable
from quorumcache.driver.worker.engine import WorkerEngine
from quorumcache.frameworks.django import QuorumCache
from quorumcache.frameworks.entries import Entries
from quorumcache.testing import LocalCluster

TIMEOUT_S = 1
#: Virtual time for one step. A call without a limit waits for the op_time of 60 s.
STEP_S = 1.5 * TIMEOUT_S
#: Calls that go on after a step has failed.
STEPS = {"Lock.acquire": 3, "Client.get_or_set": 2, "QuorumCache.adelete": 2}
ARGUMENTS = {
    **dict.fromkeys(["key", "name", "element", "elements", "prefix", "pattern"], "k"),
    **dict.fromkeys(["value", "expected", "new", "data", "default"], b"1"),
    **dict.fromkeys(["keys", "names"], ("k",)),
    "items": {"k": b"1"},
    "ttl": 60,
    "loader": lambda: b"1",
    "function": lambda old: b"1",
}


def calls_of(thing, **arguments):
    calls = {}
    for name, method in inspect.getmembers(type(thing), inspect.isfunction):
        if name[0] != "_" and not name.endswith("close") and inspect.iscoroutinefunction(inspect.unwrap(method)):
            _, *parameters = inspect.signature(method).parameters.values()
            given = [
                "k" if each.kind is each.VAR_POSITIONAL else (ARGUMENTS | arguments)[each.name]
                for each in parameters
                if each.default is each.empty and each.kind is not each.VAR_KEYWORD
            ]
            calls[f"{type(thing).__name__}.{name}"] = partial(method, thing, *given)
    return calls


def django_over(client):
    """Return a backend that runs in the test's loop, and never learns of an outage."""
    cache = QuorumCache("", {})
    cache._opened = entries = Entries(SimpleNamespace(_twin=client), None)
    entries.wait_for, entries.doubt_nodes = lambda call: call, lambda: None
    return cache


async def outlasts(name, call):
    try:
        async with asyncio.timeout(STEP_S * STEPS.get(name, 1)):
            with suppress(Unavailable, OutcomeUnknown):
                await call()
    except TimeoutError:
        return True
    return False


async def test_no_call_outlasts_its_timeout():
    async with LocalCluster(f=0, tls=False, op_time=60, byzantine={0: "honest"}) as cluster:
        plain = await cluster.client(call_timeout=TIMEOUT_S)
        exact = plain.namespace("exact")
        await (lock := exact.lock("held", 600)).acquire()
        things = [exact, plain.near(), await exact.transaction().__aenter__(), plain.watch(expired=True)]
        things += [plain.counter("k"), plain.set_("k"), plain.map_("k"), plain.siblings("k", merge=max)]
        calls = {name: call for thing in things for name, call in calls_of(thing).items()}
        calls |= calls_of(django_over(plain), data={"k": 1})
        calls |= {
            "Client.transact": lambda: exact.transact(lambda t: t.set("k", b"1")),
            "Client.invalidate_tags": lambda: plain.invalidate_tags("tag"),
            "Client.keys": lambda: anext(plain.keys()),
            "Lock.acquire": exact.lock("free", 600).acquire,
            "Lock.extend": lock.extend,
            "Lock.release": lock.release,
            "plain write": lambda: plain.set("k", b"1"),
            "large write": lambda: plain.set("k", bytes(2 << 20)),
            "stale near read": lambda: plain.near(staleness=1).get("k"),
            "clear of maps": plain.namespace("maps").clear,
            "watch of maps": plain.namespace("maps").watch().next,
        }
        if isinstance(plain._operations.engine, WorkerEngine):  # The client of an agent has no `explain`.
            calls = {name: call for name, call in calls.items() if not name.endswith(".explain")}
        await cluster.make_byzantine(0, "silent")
        assert [name for name, call in calls.items() if await outlasts(name, call)] == []
