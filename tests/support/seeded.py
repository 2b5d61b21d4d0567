"""Gives each test the same keys, salts and ids in every run. `--draw N` chooses others.

Each calling function has a stream of its own, so background work does not shift the bytes that another function gets.
Other processes use the system's random bytes.
"""

import os
import random
import sys
from typing import Final

import pytest

_SYSTEM_BYTES: Final = os.urandom


class _Streams:
    def __init__(self) -> None:
        self._process = os.getpid()
        self._seed = ""
        self._streams: dict[str, random.Random] = {}

    def begin(self, item: pytest.Item, phase: str) -> None:
        self._seed, self._streams = f"{item.config.getoption('draw')} {item.nodeid} {phase}", {}
        random.seed(self._seed)

    def urandom(self, size: int) -> bytes:
        if os.getpid() != self._process:
            return _SYSTEM_BYTES(size)
        caller = sys._getframe(1)
        while caller.f_globals.get("__name__") in ("random", "secrets") and caller.f_back is not None:
            caller = caller.f_back
        name, streams = caller.f_code.co_qualname, self._streams
        return (streams.get(name) or streams.setdefault(name, random.Random(f"{self._seed} {name}"))).randbytes(size)


_STREAMS: Final = _Streams()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--draw", type=int, default=0, help="the seed of all keys, salts and ids that tests draw")


def pytest_collection_finish() -> None:
    os.urandom = random._urandom = _STREAMS.urandom


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    _STREAMS.begin(item, "setup")


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    _STREAMS.begin(item, "call")
