"""The exception of a signal's handler does not count as a value that cannot be read."""

import signal
from collections.abc import Iterator
from typing import Any

import pytest

from quorumcache.client import SyncClient
from tests.support.drivers import open_driver

pytestmark = pytest.mark.skipif(not hasattr(signal, "SIGUSR1"), reason="this system has no SIGUSR1")


class TimeLimit(Exception):
    pass


class SignalsWhenLoaded:
    def __reduce__(self) -> tuple[Any, ...]:
        return signal.raise_signal, (signal.SIGUSR1,)


@pytest.fixture(autouse=True)
def _handler() -> Iterator[None]:
    def handle(*_: object) -> None:
        raise TimeLimit

    previous = signal.signal(signal.SIGUSR1, handle)
    yield
    signal.signal(signal.SIGUSR1, previous)


def test_an_interrupt_during_unpickling_reaches_the_caller(
    sync_client: SyncClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("quorumcache.driver.blocking.keeper.LONE_CALLS_MIN", 1)
    cache = sync_client.namespace(serializer="pickle")
    cache.set("k", SignalsWhenLoaded())
    for call in (lambda: cache.get("k"), lambda: cache.get_or_set("k", lambda: pytest.fail("the loader ran"))):
        open_driver(cache)
        with pytest.raises(TimeLimit):
            call()
