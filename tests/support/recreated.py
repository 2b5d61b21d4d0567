"""A cluster whose namespace is removed, and added again with another format."""

import asyncio
from typing import Any

import pytest

from quorumcache import DataKeys
from quorumcache.core.config import Configuration, NamespaceInfo, amend
from quorumcache.net.epoch_change import move
from quorumcache.testing import LocalCluster
from quorumcache.wire import codec

KEYS = DataKeys([b"k" * 32], names=b"n" * 32)
PLAIN = NamespaceInfo("sessions")
ENCRYPTED = NamespaceInfo("sessions", encryption="client")
HIDDEN = NamespaceInfo("sessions", encryption="client", hide_keys=True)
#: A client refuses data keys unless some namespace uses them.
OTHERS = (
    NamespaceInfo("private", encryption="client", hide_keys=True),
    NamespaceInfo("exact", "exact"),
    NamespaceInfo("maps", "map"),
    NamespaceInfo("sets", "set"),
)


def received_by_nodes(monkeypatch: pytest.MonkeyPatch) -> bytearray:
    """Return a buffer that gets all requests to the nodes of this process."""
    received = bytearray()
    decode = codec.decode_requests

    def keep(payload: bytes) -> Any:
        received.extend(payload)
        return decode(payload)

    monkeypatch.setattr(codec, "decode_requests", keep)
    return received


async def change(cluster: LocalCluster, after: Configuration) -> None:
    """Move all nodes to the epoch of `after`."""
    before = cluster.configuration
    signed = cluster._sign(after)
    assert (await move(before, signed, timeout_s=30, on_progress=lambda _: None)).is_done(before)
    cluster._ended.append(cluster.signed)
    cluster.signed = signed


async def recreate(cluster: LocalCluster, space: NamespaceInfo, *clients: Any) -> None:
    """Replace the namespace that has the name of `space`. Idle `clients` have to learn of that by themselves."""
    await change(cluster, amend.remove_namespace(cluster.configuration, space.name))
    await change(cluster, amend.add_namespace(cluster.configuration, space))
    await caught_up(cluster, *clients)


async def caught_up(cluster: LocalCluster, *clients: Any) -> None:
    """Return when `clients` are in the cluster's epoch."""
    async with asyncio.timeout(10):
        while any(each.configuration.epoch < cluster.configuration.epoch for each in clients):  # noqa: ASYNC110
            await asyncio.sleep(0.01)
