"""Lone reads of counters, sets and maps run in the caller's thread, and see the writes of the event loop."""

import math

from quorumcache.testing import LocalCluster
from tests.support.drivers import open_driver, open_eagerly


def test_reads_use_the_blocking_driver_and_writes_do_not(monkeypatch) -> None:
    open_eagerly(monkeypatch)
    with LocalCluster(tls=False) as cluster:
        cache = cluster.sync_client(serializer="json")
        on_driver = []
        run_on = cache._dispatcher._run_on
        open_driver(cache)
        monkeypatch.setattr(cache._dispatcher, "_run_on", lambda *given: on_driver.append(given) or run_on(*given))
        cache.counter("k").add(3)
        cache.set_("k").add("a", "b")
        cache.map_("k").set("name", [1])
        assert not on_driver

        for read, expected in (
            (cache.counter("k").value, 3),
            (cache.counter("k").ttl, math.inf),
            (cache.counter("missing").exists, False),
            (cache.set_("k").members, {"a", "b"}),
            (cache.set_("k").size, 2),
            (cache.map_("k").items, {"name": [1]}),
            (lambda: cache.map_("k").get_many(["name", "other"]), {"name": [1]}),
        ):
            open_driver(cache)
            on_driver.clear()
            assert [read() for _ in range(5)] == [expected] * 5
            assert on_driver
