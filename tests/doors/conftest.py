"""One cluster for the tests of a module."""

import asyncio
from collections.abc import Iterator

import pytest

from tests.doors.house import House
from tests.support.virtual_time import VirtualLoop


@pytest.fixture(scope="module")
def house() -> Iterator[House]:
    with asyncio.Runner(loop_factory=VirtualLoop) as runner:
        house = House(runner.run)
        try:
            house.run(house.open())
            yield house
        finally:
            house.run(house.stack.aclose())
