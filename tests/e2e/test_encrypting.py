"""§9: one epoch encrypts a namespace. Its entries go, and everything else stays."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from quorumcache import Client
from quorumcache.core.config import NamespaceInfo, RightInfo, amend
from quorumcache.core.model import Malformed, slot_of
from quorumcache.files.founding import found_cluster
from quorumcache.frameworks.clients import close_all
from quorumcache.frameworks.django import QuorumCache
from quorumcache.testing import LocalCluster
from tests.support.changing_cluster import live
from tests.support.recreated import KEYS, OTHERS, PLAIN, change


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    async with LocalCluster(namespaces=(*OTHERS, PLAIN), tls=False) as cluster:
        yield cluster


def test_an_encrypted_namespace_keeps_its_rights_limits_and_place() -> None:
    space = NamespaceInfo("sessions", writers=("shop",), readers=("shop",), ttl_s_max=60)
    rights = (RightInfo(("audit",), "sessions", ("read",)),)
    first = found_cluster(writers=["shop", "audit"], namespaces=[space, *OTHERS], rights=rights).configuration
    after = amend.set_namespace(first, "sessions", encryption="client", hide_keys=True)
    assert (after.namespaces[0], after.rights) == (replace(space, encryption="client", hide_keys=True), rights)


@pytest.mark.parametrize("space", [PLAIN, replace(PLAIN, mode="primary", ack=4)], ids=lambda space: space.mode)
async def test_no_node_keeps_a_plain_entry_even_if_it_was_away(tmp_path: Path, space: NamespaceInfo) -> None:
    plain, other = slot_of(b"sessions", b"key"), slot_of(b"default", b"key")
    spaces = (NamespaceInfo("default"), space, *OTHERS)
    async with (
        live(tmp_path, namespaces=spaces, storage="sqlite", is_new=True) as cluster,
        Client(cluster.signed, key=cluster.founded.writers["alice"], data_keys=KEYS) as client,
    ):
        for name in ("sessions", "default"):
            await client.within(name).set("key", b"plain")
        while any(len(x.node.slots.current) < 2 for x in cluster.members()):  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.05)
        old = cluster.members()[0].node.slots.current[plain].entry()
        restarted, *_, away = cluster.founded.nodes
        await cluster.running[away.public].stop()
        await cluster.change(amend.set_namespace(cluster.configuration, "sessions", encryption="client"))
        await cluster.running[restarted.public].stop()
        for key in (restarted, away):
            await cluster.start(key)
        while any(x.configuration != cluster.configuration for x in cluster.members()):  # noqa: ASYNC110 - no event
            await asyncio.sleep(0.05)
        for member in cluster.members():
            assert list(member.node.slots.current) == [other]
            with pytest.raises(Malformed, match="was removed"):
                member.node.verifier.check_entry(old, with_value=False)


async def test_a_worker_with_an_old_cluster_file_finds_a_held_lock(cluster: LocalCluster) -> None:
    def lock_of(signed: object, timeout: int) -> Any:
        """Each timeout gives another client."""
        options = {"cluster": signed, "key": cluster.writers["default"], "namespace": "sessions", "data_keys": KEYS}
        return QuorumCache("", {"OPTIONS": options | {"timeout": timeout}}).lock("report", timeout=60)

    def work(old: object) -> None:
        with lock_of(cluster.signed, 20):
            assert not lock_of(old, 21).acquire(blocking=False)
            assert lock_of(old, 22).locked()
        assert lock_of(old, 23).acquire(blocking=False)

    old = cluster.signed
    await change(cluster, amend.set_namespace(old.configuration, "sessions", encryption="client", hide_keys=True))
    try:
        await asyncio.to_thread(work, old)
    finally:
        await asyncio.to_thread(close_all)


@pytest.mark.parametrize("method", ["delete", "delete_many"])
@pytest.mark.parametrize("is_connected", [False, True])
async def test_an_outdated_worker_frees_a_lock(cluster: LocalCluster, method: str, is_connected: bool) -> None:
    def cache_of(signed: object) -> Any:
        options = {"cluster": signed, "key": cluster.writers["default"], "namespace": "sessions", "data_keys": KEYS}
        return QuorumCache("", {"OPTIONS": options})

    def work() -> None:
        lock = cache_of(cluster.signed).lock("report", timeout=60)
        assert lock.acquire(blocking=False)
        getattr(outdated, method)("report" if method == "delete" else ["report"])
        assert not lock.locked()

    outdated = cache_of(cluster.signed)
    try:
        if is_connected:
            await outdated.aget("menu")
        await change(
            cluster, amend.set_namespace(cluster.configuration, "sessions", encryption="client", hide_keys=True)
        )
        await asyncio.to_thread(work)
    finally:
        await asyncio.to_thread(close_all)
