"""One worker of a shop in test_three_shops.py. It takes its settings as JSON in its argument.

It notes each stored sale in its journal. After a kill, its successor repeats the first sale that the journal lacks.
"""

import json
import sys
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

from quorumcache import EditConflict, SyncClient, Unavailable
from quorumcache.client.outbox.conflicts import OutboxConflict
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.driver.runtime.node_connection import own_engine

ITEMS_COUNT = 20


def stock_key_of(sale: int) -> str:
    """Return the key whose value lists this sale."""
    return f"stock:{sale * 7 // 3 % ITEMS_COUNT}"


def add_sales(conflict: OutboxConflict) -> list[int]:
    return sorted((Counter(conflict.theirs) + Counter(conflict.mine) - Counter(conflict.base)).elements())


def keep_of(shop: str) -> dict[str, list[str]]:
    return {"shop": ["stock:", f"order:{shop}:"], "counters": ["sales"]}


def sell(site: Any, shop: str, sale: int) -> None:
    with suppress(EditConflict), site.batch() as batch:  # The order exists if a killed worker has stored this sale.
        batch.set(f"order:{shop}:{sale}", sale, ttl="1d", base=None)
        batch.update(stock_key_of(sale), lambda sales: [*sales, sale])
        batch.counter("sales").add()


def work(shop: str, journal: str, sales: list[int], pause_s: float, detours: dict[str, int]) -> None:
    cache = SyncClient("cluster.toml", key=f"{shop}.key", namespace="shop", serializer="json")
    own_engine(operations_of(cache._twin).connection).detours = detours
    site = cache.outbox(shop, keep=keep_of(shop), on_conflict=add_sales)
    with Path(journal).open("ab", buffering=0) as done:
        while (count := done.tell()) < len(sales):
            with suppress(Unavailable):  # Before the first copy.
                sell(site, shop, sales[count])
                done.write(b".")
            time.sleep(pause_s)
    sys.stdin.read()  # It goes on delivering.


if __name__ == "__main__":
    work(**json.loads(sys.argv[1]))
