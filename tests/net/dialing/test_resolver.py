"""A name server that hangs delays no exit, and holds few threads."""

import subprocess
import sys

PROGRAM = """
import asyncio, socket, threading
from quorumcache import Client, SyncClient, Unavailable
from quorumcache.cli.event_loops import run_loop
from quorumcache.files.founding import found_cluster

asked = []
socket.getaddrinfo = lambda *question, **_: asked.append(question) or threading.Event().wait()
signed = found_cluster(f=0, addresses=["n0.test:7411"]).signed

async def use():
    await Client(signed, connect_timeout=0.2).get("key")

blocking = SyncClient(signed, connect_timeout=0.2)
for call in (lambda: asyncio.run(use()), lambda: run_loop(use()), lambda: blocking.get("key")):
    try:
        call()
    except Unavailable:
        print("unavailable")
print(len(asked))
"""


def test_a_stalled_lookup_does_not_delay_the_exit() -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.split() == ["unavailable"] * 3 + ["1"]
