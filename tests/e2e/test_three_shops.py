"""Three sites with four workers each sell through cuts and kills, beside a liar and a full page cache.

With `pytest -m slow -s`, the test prints its counts.
"""

import asyncio
import json
import random
import sys
from collections import Counter
from contextlib import AsyncExitStack, suppress
from itertools import count
from pathlib import Path
from subprocess import PIPE
from typing import Any

import pytest

from quorumcache import Client, OutcomeUnknown, Unavailable
from quorumcache.core.config import NamespaceInfo, to_toml
from quorumcache.files.key_files import write_key_file
from quorumcache.testing import LocalCluster
from tests.e2e import till_worker
from tests.e2e.till_worker import ITEMS_COUNT, add_sales, keep_of, stock_key_of
from tests.support.cut_network import Proxy
from tests.support.flushing import drained
from tests.support.listening import listening

SHOPS = ("rome", "paris", "oslo")
WORKERS_COUNT = 4
SALES_COUNT = 5000
PAUSE_S = 0.4
#: Kills by the clock would meet the workers of a busy machine before they have started.
SALES_BETWEEN_KILLS = (50, 200)
#: The second cut of each shop lasts until nodes have forgotten all tombstones.
CUTS_S = (8, 65, 3, 15, 5)
NAMESPACES = [NamespaceInfo("shop", "exact", quota_bytes=12 << 20), NamespaceInfo("counters", "counter")]
STOCK_KEYS = [f"stock:{number}" for number in range(ITEMS_COUNT)]
SETTLING_S = 300
#: So many pages are more than twice the memory of a node.
FILLING_PAGES = 600


class Shop:
    """The workers of one directory, and the proxies through which they reach the nodes."""

    def __init__(self, name: str, directory: Path, events: Counter[str]) -> None:
        self.name = name
        self.sales = range(SHOPS.index(name), SALES_COUNT, len(SHOPS))
        self._directory = directory
        self._events = events
        self._draw = random.Random(name)
        self._proxies: list[Proxy] = []
        self._detours: dict[str, int] = {}
        self._workers: dict[int, asyncio.subprocess.Process] = {}

    async def open(self, cluster: LocalCluster, stack: AsyncExitStack) -> None:
        write_key_file(self._directory / f"{self.name}.key", cluster.writers[self.name], role="writer")
        for node in cluster.configuration.nodes:
            self._proxies.append(proxy := Proxy())
            proxy.node_port = int(node.address.rpartition(":")[2])
            stack.push_async_callback(proxy.stop)
            self._detours[node.address] = await stack.enter_async_context(listening(proxy.accept))
        stack.push_async_callback(self.close)
        for number in range(WORKERS_COUNT):
            await self._start(number)

    async def close(self) -> None:
        for number in list(self._workers):
            await self._kill(number)

    @property
    def sold_count(self) -> int:
        return sum(path.stat().st_size for path in self._directory.glob(f"{self.name}-*.journal"))

    async def suffer(self) -> None:
        """Cause faults until all sales are made."""
        await self._await_sales(1)
        cuts = asyncio.create_task(self._cut())
        while self.sold_count < len(self.sales):
            await self._await_sales(self._draw.randint(*SALES_BETWEEN_KILLS))
            is_power_cut = self._draw.random() < 0.1
            numbers = range(WORKERS_COUNT) if is_power_cut else [self._draw.randrange(WORKERS_COUNT)]
            self._check_workers()
            for number in numbers:
                await self._kill(number)
                self._events["kills"] += 1
            for number in numbers:
                await self._start(number)
        await cuts

    async def _await_sales(self, more_count: int) -> None:
        goal = min(self.sold_count + more_count, len(self.sales))
        while self.sold_count < goal:
            await asyncio.sleep(0.5)
            self._check_workers()

    async def _cut(self) -> None:
        for cut_s in CUTS_S:
            await asyncio.sleep(self._draw.uniform(10, 25))
            for is_cut in (True, False):
                for proxy in self._proxies:
                    proxy.is_cut = is_cut
                await asyncio.sleep(cut_s * is_cut)
            self._events["cuts"] += 1

    def _check_workers(self) -> None:
        assert [worker.returncode for worker in self._workers.values()] == [None] * WORKERS_COUNT

    async def _start(self, number: int) -> None:
        sales = list(self.sales[number::WORKERS_COUNT])
        settings = {"shop": self.name, "journal": f"{self.name}-{number}.journal", "sales": sales}
        settings |= {"pause_s": PAUSE_S, "detours": self._detours}
        with (self._directory / f"{self.name}.log").open("a") as log:
            command = sys.executable, "-P", till_worker.__file__, json.dumps(settings)
            worker = await asyncio.create_subprocess_exec(*command, cwd=self._directory, stdin=PIPE, stderr=log)
        self._workers[number] = worker

    async def _kill(self, number: int) -> None:
        worker = self._workers.pop(number)
        with suppress(ProcessLookupError):
            worker.kill()
        await worker.communicate()


async def cache_pages(cache: Client[Any], events: Counter[str]) -> None:
    for number in count():
        with suppress(Unavailable, OutcomeUnknown):
            await cache.set(f"page:{number}", bytes(100_000))
            await cache.get(f"page:{number}")
            events["pages"] += 1
        await asyncio.sleep(0.5 if number > FILLING_PAGES else 0)


def sales_in(data: bytes | None) -> Counter[int]:
    return Counter(json.loads(data or b"[]"))


@pytest.mark.slow
@pytest.mark.real_time
@pytest.mark.timeout(1800)
async def test_each_of_5000_sales_is_accounted_for(tmp_path: Path) -> None:
    events = Counter[str]()
    options = {"namespaces": NAMESPACES, "byzantine": {3: "changing"}, "bytes_max": 24 << 20, "max_skew": 1}
    async with AsyncExitStack() as stack:
        cluster = LocalCluster(processes=True, writers=("office", *SHOPS), **options)
        await stack.enter_async_context(cluster)
        (tmp_path / "cluster.toml").write_text(to_toml(cluster.signed))
        office = await cluster.client("office", namespace="shop", serializer="json")
        await office.set_many({key: [] for key in STOCK_KEYS})
        cache = await cluster.client("office")
        pages = asyncio.create_task(cache_pages(cache, events))
        stack.callback(pages.cancel)
        shops = [Shop(name, tmp_path, events) for name in SHOPS]
        for shop in shops:
            await shop.open(cluster, stack)
        await asyncio.gather(*(shop.suffer() for shop in shops))

        sites, in_letters = [], Counter[int]()
        for shop in shops:
            await shop.close()
            client = await cluster.client(shop.name, namespace="shop", serializer="json")
            sites.append(site := client.outbox(tmp_path / shop.name, keep=keep_of(shop.name), on_conflict=add_sales))
            assert not (await drained(site, SETTLING_S)).waiting
            for letter in await site.dead_letters():
                assert (letter.cause, letter.key in STOCK_KEYS) == ("undecided", True), letter
                in_letters += sales_in(letter.data) - sales_in(letter.base)
                events["letters"] += 1
        pages.cancel()

        stocks = await office.get_many(STOCK_KEYS)
        for sale in range(SALES_COUNT):
            counts = stocks[stock_key_of(sale)].count(sale), in_letters[sale]
            assert counts in ((1, 0), (0, 1), (1, 1)), f"sale {sale} is in the stock and in letters {counts} times"
            events[{(1, 0): "in the stock", (0, 1): "only in a letter", (1, 1): "in both"}[counts]] += 1
        orders = {f"order:{shop.name}:{sale}": sale for shop in shops for sale in shop.sales}
        assert await office.get_many(list(orders)) == orders
        assert await office.counter("sales").value() == SALES_COUNT
        async with asyncio.timeout(SETTLING_S):
            for site in sites:
                while {key: await site.get(key) for key in STOCK_KEYS} != stocks:  # noqa: ASYNC110 - it has no event
                    await asyncio.sleep(0.5)
        events["pages left"] = len([key async for key in cache.keys("page:")])
        events["lies"] = await cluster.lies_told()
    print(dict(events))
    assert events["pages left"] < events["pages"] / 2
    assert events["only in a letter"] < SALES_COUNT / 2  # On a busy machine, more writes end in doubt.
    assert not [log.name for log in tmp_path.glob("*.log") if "Traceback" in log.read_text()]  # noqa: ASYNC240
