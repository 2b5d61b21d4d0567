"""Changes that name their base, and batches: each is decided in the transaction that stores it."""

import asyncio
import math
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from pathlib import Path
from typing import Any

import pytest

from quorumcache import ABSENT, Client, EditConflict, InvalidValue, Misuse, QueueFull, SyncClient
from quorumcache.client import Outbox, SyncOutbox
from quorumcache.client.outbox import batch
from quorumcache.client.outbox.file import OutboxFile
from quorumcache.testing import LocalCluster
from tests.client.outbox.test_cut_site import subtract_both
from tests.client.outbox.test_outbox import held
from tests.support.flushing import drained

KEEP = {"exact": ["stock:", "order:"], "maps": ["cart:"], "counters": ["sold:"]}
FLUSH_S = 60


@pytest.fixture
async def office(cluster: LocalCluster) -> Client[Any]:
    client = await cluster.client(namespace="exact", serializer="json")
    await client.set("stock:tea", 100)
    return client


async def site_of(client: Client[Any], directory: Path, **options: Any) -> Outbox:
    site = client.outbox(directory, keep=KEEP, durability="process", **options)
    await site.flush(FLUSH_S)
    return site


async def in_threads(cluster: LocalCluster, directory: Path, program: Any) -> None:
    def run() -> None:
        key = cluster.writers["default"]
        with SyncClient(cluster.signed, key=key, namespace="exact", serializer="json") as cache:
            site = cache.outbox(directory, keep=KEEP, durability="process")
            site.flush(FLUSH_S)
            program(site)
            assert site.flush(FLUSH_S).dead_letters == 0

    await asyncio.to_thread(run)


async def test_each_update_of_four_threads_counts_and_sees_its_own_variables(
    cluster: LocalCluster, office: Client[Any], tmp_path: Path
) -> None:
    of_thread, of_context = threading.local(), ContextVar[int]("sale")

    def program(site: SyncOutbox) -> None:
        def sell(number: int) -> int:
            def take(left: int) -> int:
                assert of_thread.sale == of_context.get() == number
                return left - 1

            of_thread.sale = number
            of_context.set(number)
            return site.update("stock:tea", take)

        with ThreadPoolExecutor(4) as pool:
            assert sorted(pool.map(sell, range(100))) == list(range(100))

    await in_threads(cluster, tmp_path, program)
    assert await office.get("stock:tea") == 0


async def test_a_function_that_calls_the_outbox_gets_misuse(
    cluster: LocalCluster, office: Client[Any], tmp_path: Path
) -> None:
    def program(site: SyncOutbox) -> None:
        for call in (lambda: site.get("stock:tea"), lambda: site.counter("n").add(), site.status, site.keys):
            with pytest.raises(Misuse, match="has called an outbox"):
                site.update("stock:tea", lambda _, call=call: call())
        with site.batch() as sale:
            sale.update("stock:tea", lambda left: left - 1)

    await in_threads(cluster, tmp_path, program)
    assert await office.get("stock:tea") == 99


@pytest.mark.parametrize("error", [sqlite3.OperationalError, OSError, KeyError])
async def test_a_function_that_raises_stores_nothing_and_hurts_no_other_call(
    office: Client[Any], tmp_path: Path, error: type[Exception]
) -> None:
    def refuse(_left: int) -> int:
        raise error("the till's own database is locked")

    site = await site_of(office, tmp_path)
    calls = site.update("stock:tea", refuse), site.set("stock:jam", 2)
    failure, success = await asyncio.gather(*calls, return_exceptions=True)
    assert (type(failure), success) == (error, None)
    assert (await site.get("stock:tea"), await site.get("stock:jam")) == (100, 2)


async def test_an_old_form_raises_without_a_rule_and_is_merged_with_one(office: Client[Any], tmp_path: Path) -> None:
    site = await site_of(office, tmp_path)
    await site.update("stock:tea", lambda left: left - 3)
    for change in (lambda: site.set("stock:tea", 90, base=100), lambda: site.delete("stock:tea", base=100)):
        with pytest.raises(EditConflict, match="read it again"):
            await change()
    site = await site_of(office, tmp_path, on_conflict=subtract_both)
    await site.set("stock:tea", 90, base=100)
    with pytest.raises(EditConflict, match="on_conflict has failed: TypeError"):
        await site.delete("stock:tea", base=100)
    with pytest.raises(EditConflict, match="base is None"):
        await site.set("stock:tea", 5, base=None)
    assert ((await site.flush(FLUSH_S)).dead_letters, await office.get("stock:tea")) == (0, 87)


async def test_a_stocktake_is_stored_as_it_is_given(office: Client[Any], tmp_path: Path) -> None:
    site = await site_of(office, tmp_path, on_conflict=subtract_both)
    await site.get("stock:tea")
    await asyncio.create_task(site.update("stock:tea", lambda left: left - 10))
    await site.get("stock:tea")
    await site.set("stock:tea", 50)
    assert ((await site.flush(FLUSH_S)).dead_letters, await office.get("stock:tea")) == (0, 50)


async def test_a_value_that_was_changed_in_place_is_refused(office: Client[Any], tmp_path: Path) -> None:
    site = await site_of(office, tmp_path)
    await site.set("order:7", {"tea": 1})
    form = await site.get("order:7")
    form["tea"] = 2
    with pytest.raises(Misuse, match="one object"):
        await site.set("order:7", form, base=form)
    with pytest.raises(InvalidValue, match="returned None"):
        await site.update("order:7", lambda order: order.update(tea=2))
    assert await site.get("order:7") == {"tea": 1}


async def test_the_names_of_a_kept_map_have_get_update_and_base(office: Client[Any], tmp_path: Path) -> None:
    site = await site_of(office, tmp_path)
    cart = site.map_("cart:7")
    await asyncio.gather(*(cart.update("tea", lambda count: (count or 0) + 1) for _ in range(10)))
    await cart.set_many({"jam": 1, "oil": 1})
    for change in (lambda: cart.set("jam", 2, base=None), lambda: cart.remove("jam", base=2)):
        with pytest.raises(EditConflict, match="'jam' in 'cart:7'"):
            await change()
    assert await cart.get("tea") == 10
    await cart.set("oil", 2)  # The read of another name is no read of this one.
    await cart.remove("jam", base=1)
    assert await cart.update("oil", lambda _: ABSENT) is ABSENT
    await site.flush(FLUSH_S)
    assert (await cart.get("jam", 0), await office.map_("cart:7").items()) == (0, {"tea": 10})
    other = site.map_("not kept")
    for call in (other.clear, lambda: other.update("tea", str), lambda: other.set("tea", 1, base=None)):
        with pytest.raises(Misuse, match="does not keep"):
            await call()


async def test_clear_leaves_the_names_that_the_site_has_not_seen(office: Client[Any], tmp_path: Path) -> None:
    await office.map_("cart:7").set("tea", 1)
    site = await site_of(office, tmp_path)
    with held(tmp_path):
        await site.map_("cart:7").set("jam", 1)
        await site.map_("cart:7").items()
        await site.map_("cart:7").clear()
        await site.map_("cart:7").set("tea", 2)  # Its read has become outdated only by its own change.
        await site.map_("cart:7").clear()
        assert await site.map_("cart:7").items() == {}
        await office.map_("cart:7").set("oil", 1)
    assert ((await site.flush(FLUSH_S)).dead_letters, await office.map_("cart:7").items()) == (0, {"oil": 1})


async def test_update_keeps_an_expiry_unless_a_waiting_call_has_chosen_one(office: Client[Any], tmp_path: Path) -> None:
    await office.set_many(dict.fromkeys(("stock:a", "stock:b", "stock:c"), 5), ttl="1h")
    site = await site_of(office, tmp_path)
    with held(tmp_path):
        await site.set("stock:b", 4)
        await site.update("stock:c", abs, ttl="1d")
        for key in ("stock:a", "stock:b", "stock:c"):
            await site.update(key, lambda left: left - 1)
    await site.flush(FLUSH_S)
    assert 3000 < await office.ttl("stock:a") <= 3600 < await office.ttl("stock:c") <= 86_400
    assert await office.ttl("stock:b") == math.inf


async def test_update_keeps_the_ttl_of_a_waiting_set_in_a_retry(office: Client[Any], tmp_path: Path) -> None:
    site = await site_of(office, tmp_path)
    with held(tmp_path):
        await site.set("order:7", 1, ttl="1h")
        await site.update("order:7", lambda count: count + 1)
        await office.set("order:7", 5)
    await drained(site, FLUSH_S)
    assert await site.retry_dead(letters=await site.dead_letters()) == 1
    await site.flush(FLUSH_S)
    assert await office.get("order:7") == 2
    assert 3000 < await office.ttl("order:7") <= 3600


async def test_update_keeps_the_ttl_of_a_set_before_the_first_copy(office: Client[Any], tmp_path: Path) -> None:
    with held(tmp_path):
        site = office.outbox(tmp_path, keep=KEEP)
        await site.set("order:7", 1, ttl="1h")
        await site._await_first_copy(FLUSH_S)
        await site.update("order:7", lambda count: count + 1)
    await site.flush(FLUSH_S)
    assert 3000 < await office.ttl("order:7") <= 3600


async def test_a_batch_takes_one_synced_transaction_and_a_repeated_one_stores_nothing(
    office: Client[Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    site = office.outbox(tmp_path, keep=KEEP)
    await site.flush(FLUSH_S)
    await site.map_("cart:7").set("tea", 2)
    await site.flush(FLUSH_S)

    async def sell() -> None:
        async with site.batch() as sale:
            sale.counter("sold:tea").add(2)
            sale.update("stock:tea", lambda left: left - 1)
            sale.update("stock:tea", lambda left: left - 1)
            sale.map_("cart:7").clear()
            sale.set("order:7", {"tea": 2}, base=None)

    syncs_of_runs, run = [], OutboxFile.run

    def counted(file: OutboxFile, work: Any, **options: Any) -> Any:
        syncs_of_runs.append(options.get("syncs"))
        return run(file, work, **options)

    with held(tmp_path), monkeypatch.context() as patch:
        patch.setattr(OutboxFile, "run", counted)
        await sell()
    assert syncs_of_runs.count(True) == 1
    with pytest.raises(EditConflict):
        await sell()
    await site.flush(FLUSH_S)
    assert await office.get_many(["stock:tea", "order:7"]) == {"stock:tea": 98, "order:7": {"tea": 2}}
    assert (await office.counter("sold:tea").value(), await office.map_("cart:7").items()) == (2, {})


async def test_a_batch_that_fails_stores_nothing(
    office: Client[Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(batch, "BATCH_CHANGES_MAX", 3)
    site = await site_of(office, tmp_path, bytes_max=1 << 20)
    batches = []

    async def sell(rest: Any) -> None:
        async with site.batch() as sale:
            batches.append(sale)
            sale.set("stock:tea", 1)
            assert await sale.get("stock:tea") == 100
            rest(sale)

    for error, rest in (
        (ZeroDivisionError, lambda _sale: 1 / 0),
        (ZeroDivisionError, lambda sale: sale.update("stock:tea", lambda left: left / 0)),
        (QueueFull, lambda sale: [sale.set(f"order:{number}", "x" * 600_000) for number in range(2)]),
        (Misuse, lambda sale: sale.set("not kept", 1)),
        (Misuse, lambda sale: sale.set_("tags").add("a", "b", "c")),
    ):
        with pytest.raises(error):
            await sell(rest)
    with pytest.raises(Misuse, match="has ended"):
        batches[0].counter("sold:tea").add()
    assert (await site.status())[:2] == (0, 0)


async def test_a_missing_method_names_the_way(office: Client[Any], tmp_path: Path) -> None:
    site = office.outbox(tmp_path)
    for owner, name, advice in (
        (site, "incr", "counter"),
        (site, "lock", "client.lock"),
        (site, "transaction", "batch"),
        (site.map_("cart:7"), "delete", "clear"),
        (site, "nonsense", "no attribute 'nonsense'$"),
    ):
        with pytest.raises(AttributeError, match=advice):
            getattr(owner, name)
