"""A key that is deleted before the watch has read its value does not hold up the watch."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

import sim

FAR_WATCHER: dict[str, Any] = {
    "latencies": {("nodes", "writer"): 2, ("nodes", "watcher"): 200, ("writer", "watcher"): 200},
    "places": ["nodes"],
    "client_places": ["writer", "watcher"],
}


@pytest.mark.parametrize("namespace", ["default", "exact"])
@pytest.mark.parametrize("verify", [False, True])
def test_a_write_whose_key_is_deleted_before_the_read_comes_as_the_deletion(namespace: str, verify: bool) -> None:
    async def program(cluster: Any) -> list[tuple[str, bool] | None]:
        writer = await cluster.client(namespace=namespace)
        watcher = await cluster.client(namespace=namespace, verify=verify)
        async with watcher.watch("job:", values=True, interval=0.5) as watch:
            await writer.set("job:1", b"open")
            first = asyncio.create_task(watch.next(2))
            await asyncio.sleep(0.2)  # The nodes have reported the write, and the watcher's read is yet to come.
            await writer.delete("job:1")
            events = [await first]
            await writer.set("job:2", b"open")
            while event := await watch.next(2):
                events.append(event)
        return [event and (event.key, event.deleted) for event in events]

    (events,) = sim.check(program, [0], faults=0, **FAR_WATCHER)
    assert list(dict.fromkeys(events)) == [("job:1", True), ("job:2", False)]
