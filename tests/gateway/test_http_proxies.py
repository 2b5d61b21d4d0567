"""A caching proxy would serve old answers after a write."""

import aiohttp

from quorumcache.gateway.http import HttpGateway
from quorumcache.testing import LocalCluster


async def test_proxies_may_keep_no_value_miss_or_listing():
    async with LocalCluster() as cluster:
        cache = await cluster.client()
        await cache.set("hello", b"world")
        gateway = HttpGateway(cache, host="127.0.0.1", port=0)
        await gateway.start()
        try:
            for key, status in (("hello", 200), ("missing", 404), ("", 200)):
                async with aiohttp.request("GET", f"http://127.0.0.1:{gateway.port}/v1/default/{key}") as answer:
                    assert (answer.status, answer.headers["Cache-Control"]) == (status, "no-store, no-transform")
        finally:
            await gateway.stop()
