"""One cluster for the tests of a module."""

import asyncio
from collections.abc import Iterator

import pytest

from tests.interfaces.cluster import SharedCluster
from tests.support.virtual_time import VirtualLoop


@pytest.fixture(scope="module")
def shared() -> Iterator[SharedCluster]:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        shared = SharedCluster(runner.run)
        try:
            shared.run(shared.open())
            yield shared
        finally:
            shared.run(shared.stack.aclose())
