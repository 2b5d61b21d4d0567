"""A client refuses calls from a second event loop while its own runs. After a fork, it refuses the parent's loop.

Two processes must not share one client object, because stamps must be unique (§2).
"""

import asyncio
import os

import pytest

from quorumcache.client import Client
from quorumcache.errors import Misuse


@pytest.mark.skipif(not hasattr(os, "fork"), reason="this system has no fork")
@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
async def test_a_copy_in_a_forked_process_is_refused_and_closes_nothing(client: Client) -> None:
    child = os.fork()
    if not child:
        # Run nothing here except these steps. The event loop and its sockets belong to the parent.
        answer = 1
        try:
            client.set("k", b"v").send(None)
        except Misuse as problem:
            answer = 0 if "before a fork" in str(problem) else 2
        try:
            client.close().send(None)
            answer = 3  # `close` did not return at once, so it has begun to close the parent's sessions.
        except StopIteration:
            pass
        finally:
            os._exit(answer)
    assert os.waitstatus_to_exitcode((await asyncio.to_thread(os.waitpid, child, 0))[1]) == 0
    await client.set("k", b"the parent goes on")
    assert await client.get("k") == b"the parent goes on"


async def test_another_loop_is_refused_and_nothing_is_written(client: Client) -> None:
    def in_another_loop() -> None:
        for call in (client.set("k", b"v"), client.get("k"), client.get_many(["k"]), client.close()):
            with pytest.raises(Misuse, match="another event loop"):
                asyncio.run(call)

    await asyncio.to_thread(in_another_loop)
    assert await client.get("k") is None
