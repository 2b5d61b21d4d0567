"""Four programs for `sim.check`. Each has a common bug unless it `is_mended`, and passes without faults."""

import asyncio
import contextlib

import sim
from quorumcache import LockLost, OutcomeUnknown, Unavailable


async def insist(call):
    while True:
        try:
            return await call()
        except Unavailable, OutcomeUnknown:
            await asyncio.sleep(0.5)


async def two_users(cluster, work, namespace="exact"):
    """Run `work(client, name)` twice, the second time a little later. Return a client."""

    async def user(cache, name, delay_s):
        await asyncio.sleep(delay_s)
        await work(cache, name)

    first, second = [await cluster.client(namespace=namespace, serializer="json") for _ in range(2)]
    await asyncio.gather(user(first, "ada", 0), user(second, "bob", 0.5))
    return first


async def repeated_incr(cluster, is_mended=False):
    async def pay(cache, name):
        async def once(transaction):
            if not await transaction.get(name):
                transaction.set("paid", await transaction.get("paid", 0) + 1)
                transaction.set(name, True)

        await insist(lambda: cache.transact(once) if is_mended else cache.incr("paid"))

    cache = await two_users(cluster, pay)
    async with sim.calm():
        assert await cache.get("paid") == 2, "the bug"


async def get_then_set(cluster, is_mended=False):
    buyers = []

    async def book(cache, name):
        if is_mended:
            if await insist(lambda: cache.update("seat", lambda owner: owner or name)) == name:
                buyers.append(name)
        elif await insist(lambda: cache.get("seat", strict=True)) is None:
            await insist(lambda: cache.set("seat", name))
            buyers.append(name)

    await two_users(cluster, book)
    assert len(buyers) == 1, "the bug"


async def unfenced_lock(cluster, is_mended=False):
    database, saved = {"names": [], "token": 0}, []

    def accepts(token):
        database["token"] = max(database["token"], token)
        return token == database["token"] or not is_mended

    async def register(cache, name):
        with contextlib.suppress(Unavailable, OutcomeUnknown, LockLost):
            async with cache.lock("names", ttl=20) as lock:
                if accepts(lock.token):
                    names = [*database["names"], await cache.get(f"nickname:{name}", name)]
                    if accepts(lock.token):
                        database["names"] = names
                        saved.append(name)

    await two_users(cluster, register)
    assert database["names"] == saved, "the bug"


async def merge_that_counts_twice(cluster, is_mended=False):
    def merge(carts):
        items = [item for cart in carts for item in cart]
        return sorted(set(items) if is_mended else items)

    async def shop(cache, name):
        cart = cache.siblings("cart", merge=merge)
        await insist(lambda: cart.update(lambda items: sorted({"bag", name, *(items or [])})))

    cache = await two_users(cluster, shop, "siblings")
    async with sim.calm():
        assert await cache.siblings("cart", merge=merge).value() == ["ada", "bag", "bob"], "the bug"


PROGRAMS = [repeated_incr, get_then_set, unfenced_lock, merge_that_counts_twice]
