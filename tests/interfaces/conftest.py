"""One cluster for the tests of a module."""

import asyncio
from collections.abc import Iterator

import pytest

from tests.interfaces.cluster import SharedCluster
from tests.support.virtual_time import VirtualLoop


@pytest.fixture(scope="module")
def house() -> Iterator[SharedCluster]:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        house = SharedCluster(runner.run)
        try:
            house.run(house.open())
            yield house
        finally:
            house.run(house.stack.aclose())
