"""Each sale of a kept key is in the stock once, or in a dead letter that stays."""

import asyncio
import tempfile
from contextlib import suppress

import pytest

import sim
from quorumcache import DeadLettered, QueueFull
from quorumcache.client.outbox.changes import PLAIN, Edit, Part, Pending, Target
from quorumcache.client.outbox.file import OutboxFile
from quorumcache.core.config import amend
from quorumcache.net.epoch_change import move
from sim.product.world.cluster import signed_by_admin
from tests.client.outbox.test_cut_site import inject, subtract_both

CALM = {"seeds": [0], "faults": 0, "writers": ["office", "rome"]}
#: A message takes 50 ms. The cuts fall just before and just after the moment at which a delivery takes effect.
FAR = CALM | {"round_trip_ms": 100}
CUTS = [("exact", 0.32), ("exact", 0.52), ("default", 0.22)]


async def office_and_site(cluster, parent, namespace="exact", **options):
    """Return client 1, which has set the tea to 100, and the outbox of client 2."""
    office = await cluster.client("office", namespace=namespace, serializer="json")
    await office.set("stock:tea", 100)
    shop = await cluster.client("rome", namespace=namespace, serializer="json")
    site = shop.outbox(tempfile.mkdtemp(dir=parent), keep={namespace: ["stock:"]}, **options)
    await site.flush(60)
    return office, site


async def settle(site):
    with suppress(DeadLettered):
        await site.flush(120)


async def sell(site, amount, key="stock:tea"):
    await site.update(key, lambda left: left - amount)


async def sales_in_letters(site):
    return [(letter.cause, int(letter.base) - int(letter.data)) for letter in await site.dead_letters()]


async def allow(cluster, *writers):
    before = cluster.signed.configuration
    cluster.signed = signed_by_admin(amend.set_writers(before, "exact", list(writers)))
    await move(before, cluster.signed, timeout_s=10, on_progress=lambda _: None)


async def cut_delivery(cluster, site, after_s):
    """Cut the site off amid the delivery of its waiting changes. Return the task that waits for their end."""
    delivery = asyncio.create_task(settle(site))
    await asyncio.sleep(after_s)
    await inject(cluster, "cut client 2")
    await asyncio.sleep(15)
    return delivery


def test_an_equal_value_is_a_conflict_whose_letter_outlasts_a_sale_and_a_retry(tmp_path):
    async def program(cluster):
        office, site = await office_and_site(cluster, tmp_path)
        await inject(cluster, "cut client 2")
        await sell(site, 10)
        await office.set("stock:tea", 90)
        await inject(cluster, "heal")
        await settle(site)
        await sell(site, 1)
        await settle(site)
        assert await site.retry_dead(letters=await site.dead_letters()) == 0
        await settle(site)
        assert (await office.get("stock:tea"), await sales_in_letters(site)) == (89, [("conflict", 10)])

    sim.check(program, **CALM)


def test_a_retry_of_refused_sales_loses_none(tmp_path):
    async def program(cluster):
        office, site = await office_and_site(cluster, tmp_path, on_conflict=subtract_both)
        await allow(cluster, "office")
        for amount in (10, 5):
            await sell(site, amount)
            await settle(site)
        await allow(cluster, "office", "rome")
        assert await site.retry_dead() == 1
        await settle(site)
        assert (await office.get("stock:tea"), await sales_in_letters(site)) == (95, [("refused", 10)])

    sim.check(program, **CALM)


@pytest.mark.parametrize(("namespace", "after_s"), CUTS)
def test_with_a_rule_only_the_write_in_doubt_becomes_a_letter(tmp_path, namespace, after_s):
    async def program(cluster):
        office, site = await office_and_site(cluster, tmp_path, namespace, on_conflict=subtract_both)
        await office.set("stock:tea", 98)  # The copy hears of this only after the sale.
        await sell(site, 10)
        delivery = await cut_delivery(cluster, site, after_s)
        await sell(site, 5)
        await office.set("stock:tea", before := await office.get("stock:tea") - 3)
        await inject(cluster, "heal")
        await delivery
        await settle(site)
        assert (await office.get("stock:tea"), await sales_in_letters(site)) == (before - 5, [("undecided", 10)])

    sim.check(program, **FAR)


def test_without_a_rule_a_change_after_a_doubt_replaces_no_unseen_value(tmp_path):
    async def program(cluster):
        office, site = await office_and_site(cluster, tmp_path)
        await site.set("stock:seat", "taken", base=None)
        delivery = await cut_delivery(cluster, site, 0.32)
        await site.delete("stock:seat", base="taken")
        assert await office.add("stock:seat", "taken"), "the cut came too late"
        await inject(cluster, "heal")
        await delivery
        assert await office.get("stock:seat") == "taken"
        letters = [(letter.cause, letter.base, letter.data) for letter in await site.dead_letters()]
        assert letters == [("undecided", None, b'"taken"'), ("conflict", b'"taken"', None)]

    sim.check(program, **FAR)


def test_a_write_in_doubt_that_gets_too_old_is_undecided(tmp_path):
    async def program(cluster):
        _, site = await office_and_site(cluster, tmp_path, max_age=10)
        await sell(site, 10)
        delivery = await cut_delivery(cluster, site, 0.52)
        await inject(cluster, "heal")
        await delivery
        assert await sales_in_letters(site) == [("undecided", 10)]

    sim.check(program, **FAR)


@pytest.mark.parametrize("other_sale", [0, 3])
def test_update_keeps_the_expiry_that_the_cluster_has(tmp_path, other_sale):
    async def program(cluster):
        office, site = await office_and_site(cluster, tmp_path, on_conflict=subtract_both)
        await office.set("stock:voucher", 100, ttl=20)
        await asyncio.sleep(5)
        await inject(cluster, "cut client 2")
        await sell(site, 10, "stock:voucher")
        await office.set("stock:voucher", 100 - other_sale, ttl="30d")
        await asyncio.sleep(20)
        await inject(cluster, "heal")
        await settle(site)
        assert await office.get("stock:voucher") == 90 - other_sale
        assert await office.ttl("stock:voucher") > 86_400

    sim.check(program, **CALM)


@pytest.mark.parametrize(("letters_count", "gives_way"), [(20, False), (80, True)])
def test_outdated_conflicts_give_way_only_above_a_quarter_and_are_counted(tmp_path, caplog, letters_count, gives_way):
    def change(key, size):
        return Pending(Target(PLAIN, "exact", key), data=bytes(size), edit=Edit(Part(None)))

    file, bytes_max = OutboxFile(str(tmp_path)), 1 << 20
    for _ in range(letters_count):
        file.run(lambda tables: tables.bury(change(b"tea", 10_000), "conflict", "office has changed it"))
    orders_count = 0
    with suppress(QueueFull):
        while True:
            file.run(lambda tables, key=b"%d" % orders_count: tables.accept([change(key, 10_000)], bytes_max))
            orders_count += 1
    letters = file.run(lambda tables: tables.letters(1000))
    file.close()
    counts = [letter.amount for letter in letters if letter.cause == "dropped"]
    conflicts_count = len(letters) - len(counts)
    assert (len(counts), conflicts_count + sum(counts)) == (gives_way, letters_count)
    assert ("outdated conflicts have made room" in caplog.text) == gives_way
    assert conflicts_count >= 20
    assert orders_count > 60
