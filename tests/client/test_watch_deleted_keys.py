"""A key that is deleted before the watch has read its value does not hold up the watch."""

import asyncio
from typing import Any

import pytest

import sim

FAR_WATCHER: dict[str, Any] = {
    "latencies": {("nodes", "writer"): 2, ("nodes", "watcher"): 200, ("writer", "watcher"): 200},
    "places": ["nodes"],
    "client_places": ["writer", "watcher"],
}


async def _events_around_a_quick_deletion(watch: Any, write: Any, delete: Any) -> list[Any]:
    """Return the events of: write "job:1", delete it, write "job:2". No event may take as long as op_time."""
    async with watch:
        await write("job:1")
        first = asyncio.create_task(watch.next(2))
        await asyncio.sleep(0.2)  # The nodes have reported the write, and the watcher's read is yet to come.
        await delete("job:1")
        events = [await first]
        await write("job:2")
        while event := await watch.next(2):
            events.append(event)
        assert await watch.next(10) is None
    return events


@pytest.mark.parametrize("namespace", ["default", "exact"])
@pytest.mark.parametrize("verify", [False, True])
def test_a_write_whose_key_is_deleted_before_the_read_comes_as_the_deletion(namespace: str, verify: bool) -> None:
    async def program(cluster: Any) -> list[Any]:
        writer = await cluster.client(namespace=namespace)
        watcher = await cluster.client(namespace=namespace, verify=verify)
        watch = watcher.watch("job:", values=True, interval=0.5)
        return await _events_around_a_quick_deletion(watch, lambda key: writer.set(key, b"open"), writer.delete)

    (events,) = sim.check(program, [0], faults=0, **FAR_WATCHER)
    assert [event and (event.key, event.deleted) for event in events] == [("job:1", True), ("job:2", False)]


NAMESPACES = {"map_": "maps", "set_": "sets", "counter": "counters", "siblings": "siblings"}
WRITES = {
    "map_": lambda handle: handle.set("state", b"open"),
    "set_": lambda handle: handle.add("open"),
    "counter": lambda handle: handle.add(1),
    "siblings": lambda handle: handle.write(b"open"),
}


@pytest.mark.parametrize("kind", WRITES)
@pytest.mark.parametrize("verify", [False, True])
def test_a_field_whose_key_is_deleted_before_the_read_comes_as_the_deletion(kind: str, verify: bool) -> None:
    async def program(cluster: Any) -> list[Any]:
        handle_of = getattr(await cluster.client(), kind)
        watcher = await cluster.client(verify=verify)
        watch = watcher.namespace(NAMESPACES[kind]).watch("job:", values=True, interval=0.5)
        return await _events_around_a_quick_deletion(
            watch, lambda key: WRITES[kind](handle_of(key)), lambda key: handle_of(key).delete()
        )

    (events,) = sim.check(program, [0], faults=0, **FAR_WATCHER)
    assert all(events)
    assert [event.deleted for event in events if event.key == "job:1"][-1]
    assert events[-1].key == "job:2"
    assert events[-1].value
