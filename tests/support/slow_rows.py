"""A slow database row, and simulated clients that load it."""

import asyncio

import sim
from quorumcache.driver.loaders import single_flight
from quorumcache.driver.loaders.single_flight import KEEP_S_MAX
from sim.base.patches import patched


def calmly(program, **settings):
    """Return the result of `program(cluster)` in virtual time, without drawn faults."""
    with patched(single_flight, "KEEP_S_MAX", KEEP_S_MAX):  # conftest.py lets other tests wait longer.
        return sim.check(program, seeds=[0], faults=0, **settings)[0]


async def two_clients(cluster, namespace="default"):
    clients = [await cluster.client(namespace=namespace, serializer="json") for _ in range(2)]
    await asyncio.sleep(1)
    return clients


class Row:
    """A load reads the value at once, and then takes its time. It raises a value that is an error."""

    def __init__(self, seconds=1.0, value="old"):
        self.value = value
        self.seconds = seconds
        self.loads = 0

    async def load(self, number=7):
        self.loads += 1
        value = await asyncio.sleep(self.seconds, self.value)
        if isinstance(value, Exception):
            raise value
        return value

    async def change_during(self, call, invalidate):
        """Begin `call`, change the row, and invalidate it. Return a future for the end of `call`."""
        running = asyncio.gather(call, return_exceptions=True)
        await asyncio.sleep(0.5)
        self.value = "new"
        self.seconds = 0.01
        await invalidate()
        return running
