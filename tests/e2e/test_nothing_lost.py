"""Decision 0022 over real sockets: planned changes of nodes lose no acknowledged write, whenever it was written.

Other tests write the same keys again and again, which would repair a loss. Here each key is written once.
"""

import asyncio
from pathlib import Path

import pytest

from quorumcache.client import Client
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.wire.keys import SigningKey
from tests.support.changing_cluster import Live, live

TASKS = 4


async def replace(cluster: Live, name: str, place: int) -> None:
    """Replace a node, and stop it when the joining node has all entries."""
    key, left = SigningKey.generate(), next(x for x in cluster.configuration.nodes if x.name == name)
    joining = asyncio.create_task(cluster.join(key))
    address = f"127.0.0.1:{cluster.spare[place]}"
    await cluster.change(amend.replace_node(cluster.configuration, name, key.public, address=address))
    await asyncio.wait_for(joining, 20)
    await cluster.refilled()
    await cluster.running.pop(left.key).stop()


@pytest.mark.thorough
async def test_keys_written_once_survive_two_changes_of_nodes(tmp_path: Path) -> None:
    """Keys that are written once survive two changes of nodes.

    A joining node starts with a floor of now + 2 `max_skew`, so here it refuses all writes for two seconds. It has to
    fetch these writes from its peers.
    """
    spaces = (NamespaceInfo("default"), NamespaceInfo("locks", "exact"))
    timing = {"op_time_us": 2_000_000, "max_skew_us": 1_000_000}
    async with live(tmp_path, namespaces=spaces, is_new=True, **timing) as cluster:
        founded, written = cluster.founded, dict[str, bytes]()
        stop = asyncio.Event()
        async with await Client.connect(founded.signed, key=founded.writers["alice"]) as client:
            locks = client.within("locks")

            async def write(task: int) -> None:
                number = 0
                while not stop.is_set():
                    number += 1
                    key = f"{task}:{number}"
                    try:
                        await (locks.add(key, b"%d" % number) if task == 0 else client.set(key, b"%d" % number))
                    except OutcomeUnknown, Unavailable:
                        continue  # The client was told that this write may be lost.
                    written[key] = b"%d" % number
                    await asyncio.sleep(0.03)

            tasks = [asyncio.create_task(write(task)) for task in range(TASKS)]
            await asyncio.sleep(0.3)
            await replace(cluster, "n0", 0)
            await replace(cluster, "n1", 1)
            stop.set()
            await asyncio.gather(*tasks)
            exact = [key for key in written if key.startswith("0:")]
            others = [key for key in written if not key.startswith("0:")]
            assert len(exact) > 10 < len(others)
            found = await client.get_many(others, strict=True) | await locks.get_many(exact, strict=True)
            lost = [key for key in written if found.get(key) != written[key]]
            assert not lost, f"{len(lost)} of {len(written)}: {lost[:5]}"
