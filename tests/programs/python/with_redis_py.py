"""redis-py: a transfer with WATCH, a lock, a consumer group, and its cache in the client."""

import os
import time

from redis import Redis
from redis.cache import CacheConfig

r = Redis.from_url(os.environ["PROGRAM_URL"], decode_responses=True)
r.mset({"ada": 10, "bob": 0})


def transfer(pipe):
    amount = int(pipe.get("ada")) // 2
    pipe.multi()
    pipe.decrby("ada", amount).incrby("bob", amount)


with r.lock("bank", timeout=60):
    assert r.transaction(transfer, "ada", "bob") == [5, 5]

r.xgroup_create("orders", "packers", mkstream=True)
order = r.xadd("orders", {"item": "tea"})
assert r.xreadgroup("packers", "ada", {"orders": ">"}, block=1000) == [["orders", [(order, {"item": "tea"})]]]
assert r.xack("orders", "packers", order) == 1

caching = Redis.from_url(os.environ["PROGRAM_URL"], protocol=3, cache_config=CacheConfig())
assert caching.get("bob") == b"5"
assert caching.get_cache().size == 1
r.incr("bob")
while caching.get("bob") != b"6":
    time.sleep(0.05)
