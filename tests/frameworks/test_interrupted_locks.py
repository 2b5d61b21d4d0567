"""A job's time limit can come at the entry of any function. It must not leave a lock held and renewed."""

import asyncio
import sys
from contextlib import suppress
from types import FrameType
from typing import Any

import pytest

from quorumcache import SyncClient
from quorumcache.core.config import NamespaceInfo
from quorumcache.frameworks.clients import close_all
from quorumcache.frameworks.django import QuorumCache
from quorumcache.testing import LocalCluster


def end_with_interrupt(lock: Any, is_block: bool, entries_count: int) -> bool:
    """Interrupt the end of `lock` after so many entries of functions. Return whether it had reached the dispatcher."""
    names = []

    def interrupt(frame: FrameType, event: str, _: object) -> None:
        if event == "call":
            names.append(frame.f_code.co_qualname)
            if len(names) > entries_count:
                raise TimeoutError

    lock.acquire()
    with suppress(TimeoutError):
        sys.setprofile(interrupt)  # Its exception removes it.
        lock.__exit__(None, None, None) if is_block else lock.release()
        pytest.fail("no interrupt came")
    return "Dispatcher.run" in names


async def test_an_interrupt_at_the_start_of_a_release_frees_the_lock() -> None:
    """No code can guard the entry of the method that the program calls, so that one is left out."""
    async with LocalCluster(tls=False, namespaces=[NamespaceInfo("exact", "exact")]) as cluster:
        cache = QuorumCache("", {"OPTIONS": {"cluster": cluster.signed, "key": cluster.writers["default"]}})
        client = SyncClient(cluster.signed, key=cluster.writers["default"], namespace="exact")

        def work(new_lock: Any, is_block: bool) -> None:
            count = 1
            while not end_with_interrupt(new_lock(), is_block, count):
                count += 1
            with new_lock():
                assert count > 2

        try:
            for is_block in (True, False):
                await asyncio.to_thread(work, lambda: cache.lock("job", blocking_timeout=10), is_block)
                await asyncio.to_thread(work, lambda: client.lock("job", 30, wait=10, renew=True), is_block)
        finally:
            await asyncio.to_thread(client.close)
            await asyncio.to_thread(close_all)
