"""Watches, handles and traces do what a new user expects."""

import time
from contextlib import contextmanager

import pytest

import sim
from quorumcache import InvalidKey, PermissionDenied, Unavailable
from quorumcache.core.config import Limits
from quorumcache.testing import LocalCluster


@pytest.mark.parametrize(
    ("kind", "write", "value"),
    [
        ("counter", lambda handle: handle.add(2), 4),
        ("set_", lambda handle: handle.add("a"), True),
        ("map_", lambda handle: handle.set("a", b"1"), b"1"),
        ("siblings", lambda handle: handle.write(b"1"), [b"1", b"1"]),
    ],
)
def test_a_handle_watches_only_its_key_and_begins_at_once(kind, write, value):
    def program(cluster):
        handle_of = getattr(cluster.sync_client(), kind)
        write(handle_of("votes"))
        time.sleep(1)
        watch = handle_of("votes").watch(values=True)
        write(handle_of("votes2"))
        write(handle_of("votes"))
        time.sleep(1)
        return watch.next(5), watch.next(1)

    ((event, further),) = sim.check(program, [0], faults=0)
    assert (event.key, event.value, further) == ("votes", value, None)
    assert repr(event).startswith("WatchEvent(")


@pytest.mark.parametrize("use", ["__enter__", "next"])
def test_a_blocking_watch_raises_the_error_of_its_start_at_its_first_use(use):
    def program(cluster):
        cache = cluster.sync_client()
        cache.get("key")
        time.sleep(2)
        watch = cache.watch()
        time.sleep(20)
        with pytest.raises(Unavailable):
            getattr(watch, use)()
        with watch:
            cache.set("key", b"1")
            return watch.next(5).key

    assert sim.check(program, [0], timeline="at 1 s cut n0 n1; at 10 s heal") == ["key"]


def test_a_list_in_place_of_names_gets_advice():
    async def program(cluster):
        cache = await cluster.client()
        for call in (cache.set_("key").add, cache.set_("key").remove, cache.map_("key").remove):
            with pytest.raises(InvalidKey, match="its own argument"):
                await call(["a"])

    sim.check(program, [0], faults=0)


class Spans(list):
    @contextmanager
    def operation(self, name, namespace, keys):
        yield lambda word: self.append((name, word))


async def test_a_trace_gets_partial_failures_and_listings():
    spans = Spans()
    async with LocalCluster(limits={"default": Limits(keys_max=3)}) as cluster:
        client = (await cluster.client()).namespace(trace=spans)
        with pytest.raises(PermissionDenied):
            await client.set_many({f"key:{number}": b"1" for number in range(20)})
        assert (await client.scan()).keys
    assert (spans[0], spans[-1]) == (("write_many", "denied"), ("list", "listed"))
