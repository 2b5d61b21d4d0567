"""A backend's changes run the program's serializer, so they take no hints (§17, "Hints")."""

import asyncio
import pickle
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import sim
from quorumcache.core.config import NamespaceInfo


class Serializer:
    """Notes what it reads. The class of the value "outdated" is gone, as after a deployment."""

    def __init__(self) -> None:
        self.read: list[Any] = []

    def dumps(self, value: Any) -> bytes:
        return pickle.dumps(value)

    def loads(self, data: bytes) -> Any:
        self.read.append(value := pickle.loads(data))
        if value == "outdated":
            raise AttributeError
        return value


def after_replacement(new: Any, call: Callable[[Any], Awaitable[Any]]) -> tuple[Any, list[Any]]:
    """Let another backend replace a value. Return the result of `call`, and what its serializer has read."""
    django = pytest.importorskip("quorumcache.frameworks.django")

    def backend(serializer: Serializer) -> Any:
        return django.QuorumCache("", {"OPTIONS": {"namespace": "exact", "serializer": serializer}})

    async def replace() -> None:
        await backend(Serializer()).aset("key", new)

    async def program(_cluster: Any) -> tuple[Any, list[Any]]:
        mine = backend(serializer := Serializer())
        await asyncio.sleep(3)
        await mine.aset("key", "outdated")
        await sim.process(replace)
        await asyncio.sleep(0.2)
        return await call(mine), serializer.read

    return sim.check(program, [0], namespaces=[NamespaceInfo("exact", "exact")], round_trip_ms=20, faults=0)[0]


def test_a_delete_reports_the_large_value_that_has_replaced_an_unreadable_one() -> None:
    assert after_replacement(bytes(1_100_000), lambda cache: cache.adelete("key"))[0] is True


def test_the_serializer_of_an_incr_never_sees_a_hint(caplog: pytest.LogCaptureFixture) -> None:
    result, read = after_replacement(1, lambda cache: cache.aincr("key"))
    assert (result, set(read)) == (2, {1})
    assert "cannot be read" not in caplog.text
