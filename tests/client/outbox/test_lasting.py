"""A site's keys and changes outlast a full page cache, or their loss is reported."""

import asyncio
import shutil
import tempfile
from pathlib import Path

import pytest

import sim
from quorumcache import Client, DeadLettered, DeadlineExceeded, Misuse
from quorumcache.core.client.outcome import Missed
from quorumcache.driver.namespace.operations import Operations
from quorumcache.testing import LocalCluster
from tests.client.outbox.test_outbox import held


def test_kept_exact_keys_outlast_a_full_page_cache(tmp_path):
    async def program(cluster):
        office = await cluster.client(namespace="exact")
        pages = office.namespace("default")
        for client in (office, pages):
            await client.set("cat:tea", b"3")
        site = office.outbox(tempfile.mkdtemp(dir=tmp_path), keep={"exact": ["cat:"]})
        await site.set("cat:order", b"12")
        await site.flush(60)
        for number in range(40):
            await pages.set_many(fresh := {f"page:{number}:{part}": bytes(20_000) for part in range(5)})
            for _ in range(2):
                await pages.get_many(list(fresh)[:3])
            await asyncio.sleep(1)
        assert await pages.get("cat:tea") is None, "the pages have evicted nothing"
        assert (await site.keys("cat:"), await office.get("cat:order")) == (["cat:order", "cat:tea"], b"12")

    sim.check(program, [0], faults=0, memory_mib=2)


@pytest.mark.parametrize(("namespace", "count"), [("default", 1), ("exact", 0), ("maps", 0)])
async def test_keys_that_nodes_may_evict_give_one_warning(
    client: Client, tmp_path: Path, caplog: pytest.LogCaptureFixture, namespace: str, count: int
) -> None:
    await client.outbox(tmp_path, keep={namespace: ["cat:", "stock:"]}).flush(60)
    assert caplog.text.count("full nodes evict") == count


async def test_the_problem_names_the_key_that_holds_up_the_first_copy(
    client: Client, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def read_in_doubt(_operations: Operations, slots: list[bytes]) -> list[Missed]:
        return [Missed(0) for _ in slots]

    await client.namespace("exact").set("cat:tea", b"3")
    monkeypatch.setattr(Operations, "read_values", read_in_doubt)
    site = client.outbox(tmp_path, keep={"exact": ["cat:"]})
    async with asyncio.timeout(60):
        while "'cat:tea'" not in (await site.status()).problem:  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.05)
    with pytest.raises(DeadlineExceeded, match="'cat:tea' cannot be read"):
        await site.flush(0.5)


async def test_a_removed_directory_fails_one_flush_of_each_worker_and_gets_its_copy_again(
    cluster: LocalCluster, tmp_path: Path
) -> None:
    clients = [await cluster.client(namespace="exact") for _ in range(2)]
    await clients[0].set("cat:tea", b"3")
    directory = tmp_path / "site"
    sites = [
        client.outbox(directory, keep={"exact": [x]}) for client, x in zip(clients, ("cat:", "cat:t"), strict=True)
    ]
    await sites[0].flush(60)
    with held(directory):
        await sites[0].counter("sales").add()
        directory.rename(tmp_path / "gone")  # The workers could make files again amid a removal.
    shutil.rmtree(tmp_path / "gone")
    for site in reversed(sites):
        await site.status()
        with pytest.raises(DeadLettered, match="was removed"):
            await site.flush(60)
    for site in sites:
        await site.flush(60)
        assert await site.get("cat:tea") == b"3"
    assert {letter.cause for letter in await sites[0].dead_letters()} == {"damaged"}


async def test_an_edit_replaces_a_large_exact_value_also_if_a_plain_client_delivers(
    client: Client, tmp_path: Path
) -> None:
    await (office := client.namespace("exact")).set("cat:tea", bytes(1_500_000))
    client.outbox(tmp_path)
    site = office.outbox(tmp_path, keep={"exact": ["cat:"]})
    await site.flush(60)
    await site.update("cat:tea", lambda value: b"%d" % len(value))
    await site.flush(60)
    assert await office.get("cat:tea") == b"1500000"


async def test_an_outbox_refuses_another_local_cluster(client: Client, tmp_path: Path) -> None:
    client.outbox(tmp_path)
    async with LocalCluster(f=0, tls=False) as other:
        with pytest.raises(Misuse, match="belongs to cluster local-"):
            (await other.client()).outbox(tmp_path)
