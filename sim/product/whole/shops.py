"""Ends some runs with shops that sell through cuts of over a minute. Each cut begins at one message of a delivery.

Checker `sales`: each sale is in the stock once, or in a dead letter, or its call has raised. A batch counts as a whole.
With a rule, no sale that was made during a cut becomes a letter. A stock is the list of its sales' numbers.
"""

import asyncio
import json
import random
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, Literal, NamedTuple

from quorumcache.client import Client, Outbox
from quorumcache.client.outbox.changes import OutboxLetter
from quorumcache.client.outbox.conflicts import OutboxConflict
from quorumcache.errors import EditConflict, OutcomeUnknown, Unavailable
from sim.product.whole.cut_sites import SETTLING_S, WRITERS, Site
from sim.product.whole.hazards import cut_off
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Stage

_KEEP: Final = {"exact": ["stock:"], "default": ["plain:"], "maps": ["cart:"], "counters": ["batches"]}
#: The requests of a delivery, for an exact key, a plain key, and a name of a map.
_STEPS: Final = {
    "stock:tea": ("Read", "Vote", "Lock", "Commit"),
    "plain:tea": ("Read", "Prepare", "Commit"),
    "cart:7": ("Read", "Prepare", "Commit"),
}
_CUTS_COUNT: Final = 3
#: The sites return one after the other, so that no race leaves a write in doubt.
_CUT_S: Final = (61, 73)
#: All machines sleep for this part of a cut, because idle nodes cost as much as calls do.
_SKIPPED_S: Final = 45
_SHORT_CUT_S: Final = 3
_EQUAL_KEY: Final = "stock:count"


class Cut(NamedTuple):
    """Begins when so many nodes have got a request of the kind `step`, while a site delivers `place`."""

    place: str
    step: str
    count_of_nodes: int


CUTS: Final = [Cut(place, step, count) for place, steps in _STEPS.items() for step in steps for count in (1, 2, 3, 4)]


@dataclass
class _Sale:
    number: int
    place: str
    #: None stands for the office.
    site: Site | None
    is_cut_off: bool = False
    is_batch: bool = False
    end: Literal["unknown", "returned", "raised"] = "unknown"


def cuts_of(draw: random.Random) -> Sequence[Cut]:
    """Return the cuts of one run."""
    return draw.sample(CUTS, _CUTS_COUNT)


def _add_sales(conflict: OutboxConflict) -> Any:
    if conflict.key == _EQUAL_KEY:
        return conflict.theirs + conflict.mine - conflict.base
    return sorted((Counter(conflict.theirs) + Counter(conflict.mine) - Counter(conflict.base)).elements())


def _sales_in(letter: OutboxLetter) -> Counter[int]:
    return Counter(json.loads(letter.data or b"[]")) - Counter(json.loads(letter.base or b"[]"))


def _at(owner: Any, place: str) -> tuple[Any, str]:
    """Return the object whose `get` and `set` reach a place, and their first argument."""
    return (owner.map_(place), "tea") if place.startswith("cart:") else (owner, place)


def _namespace_of(place: str) -> str:
    return "default" if place.startswith("plain:") else "exact"


async def _stock_in(owner: Client[Any] | Outbox, place: str) -> list[int]:
    holder, name = _at(owner, place)
    return list(await holder.get(name))


class Shops:
    """Plays in a cluster of its own, which has the real time limits."""

    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._draw = draw = stage.world.random("shops")
        self._cluster = cluster = Cluster(stage, "shops", has_real_times=True)
        rules = _add_sales, draw.choice((_add_sales, None, None))
        self._sites = [Site(cluster, writer, _KEEP, rule) for writer, rule in zip(WRITERS, rules, strict=True)]
        self._office = stage.process("office of the shops")
        self._sales: list[_Sale] = []
        self._cut_sites: set[Site] = set()

    async def play(self) -> None:
        """Give the verdict `sales`."""
        await self._cluster.recovered()
        client = await self._stage.run_in(self._office, self._open_office)
        await self._settle()
        await self._sell_equally(client)
        for cut in cuts_of(self._draw):
            await self._sell_through(cut, client)
        await self._outdate_letters()
        await asyncio.sleep(SETTLING_S)
        for place in _STEPS:
            await self._judge(place, client)
        await self._judge_batches(client)
        for process in (self._office, *(site.process for site in self._sites)):
            process.kill()

    async def _open_office(self) -> Client[Any]:
        client = self._cluster.client().namespace("exact", serializer="json")
        await client.set(_EQUAL_KEY, 0)
        for place in _STEPS:
            holder, name = _at(client.namespace(_namespace_of(place)), place)
            await holder.set(name, [])
        return client

    async def _settle(self) -> None:
        for site in self._sites:
            await site.flush()

    # --- sales ---

    async def _sell_equally(self, client: Client[Any]) -> None:
        """Let both sites change 0 to 1, and deliver that at the same moment."""
        for site in self._sites:
            cut_off(self._stage, site.process, self._cluster.nodes, _SHORT_CUT_S * 1_000_000)
            await site.run(lambda outbox: outbox.update(_EQUAL_KEY, lambda count: count + 1), "exact")
        await asyncio.gather(*(site.flush() for site in self._sites))
        count = await self._stage.run_in(self._office, lambda: client.get(_EQUAL_KEY, 0))
        causes = [letter.cause for site in self._sites for letter in await site.run(Outbox.dead_letters)]
        if not count + causes.count("conflict") <= len(self._sites) <= count + len(causes):
            self._verdict(f"two equal sales have left the count {count}, and the letters {causes}")

    async def _sell_through(self, cut: Cut, client: Client[Any]) -> None:
        for site, cut_s in zip(self._sites, _CUT_S, strict=True):
            site.process.after(cut.count_of_nodes, cut.step, partial(self._cut, site, cut_s))
        await asyncio.gather(*(self._sell(site, cut.place, is_first=True) for site in self._sites))
        end_us = self._stage.world.now_us + max(_CUT_S) * 1_000_000
        await asyncio.sleep(self._draw.uniform(2, 8))
        if self._draw.random() < 0.8:
            await self._stage.run_in(self._office, partial(self._sell_in_office, client, cut.place))
        for _ in range(2):  # Each site has two workers.
            await asyncio.gather(*(self._sell(site, cut.place) for site in self._sites * 2))
        self._stage.skip(_SKIPPED_S * 1_000_000)
        await asyncio.sleep((end_us - self._stage.world.now_us) / 1e6)
        if self._draw.random() < 0.3:
            self._draw.choice(self._sites).restart()
        await self._settle()
        self._cut_sites.clear()

    def _cut(self, site: Site, cut_s: int) -> None:
        cut_off(self._stage, site.process, self._cluster.nodes, cut_s * 1_000_000)
        self._cut_sites.add(site)

    def _new_sale(self, place: str, site: Site | None) -> _Sale:
        self._sales.append(sale := _Sale(len(self._sales), place, site, is_cut_off=site in self._cut_sites))
        return sale

    async def _sell(self, site: Site, place: str, *, is_first: bool = False) -> None:
        sale = self._new_sale(place, site)
        ways = (self._update, self._batch) if is_first else (self._update, self._batch, self._save_form)
        try:
            await site.run(partial(self._draw.choice(ways), sale), _namespace_of(place))
        except EditConflict:
            sale.end = "raised"
            self._verdict(f"{sale} has raised although a rule could merge it" if site.has_rule else "")
        else:
            sale.end = "returned"

    async def _update(self, sale: _Sale, outbox: Outbox) -> None:
        holder, name = _at(outbox, sale.place)
        await holder.update(name, lambda stock: [*stock, sale.number])

    async def _save_form(self, sale: _Sale, outbox: Outbox) -> None:
        holder, name = _at(outbox, sale.place)
        stock = await holder.get(name)
        await asyncio.sleep(self._draw.uniform(0, 2))
        await holder.set(name, [*stock, sale.number], base=stock)

    async def _batch(self, sale: _Sale, outbox: Outbox) -> None:
        """A till that repeats a sale gets an error from its last change."""
        sale.is_batch = True

        async def store() -> None:
            async with outbox.batch() as batch:
                holder, name = _at(batch, sale.place)
                holder.update(name, lambda stock: [*stock, sale.number])
                batch.counter("batches").add()
                batch.map_("cart:orders").set(str(sale.number), sale.place, base=None)

        await store()
        with suppress(EditConflict):
            await store()

    async def _sell_in_office(self, client: Client[Any], place: str) -> None:
        """Only an exact key has an atomic change. Other writes could replace a delivery, unless all sites are cut."""
        is_exact = place.startswith("stock:")
        if not is_exact and len(self._cut_sites) < len(self._sites):
            return
        sale = self._new_sale(place, None)
        holder, name = _at(client.namespace(_namespace_of(place)), place)
        with suppress(Unavailable, OutcomeUnknown):
            if is_exact:
                await holder.update(name, lambda stock: [*stock, sale.number])
            else:
                await holder.set(name, [*await holder.get(name), sale.number])
            sale.end = "returned"

    async def _outdate_letters(self) -> None:
        """A further sale follows each letter, and then the program retries them all."""
        for site in self._sites:
            letters = [letter for letter in await site.run(Outbox.dead_letters) if letter.key in _STEPS]
            for place in _STEPS:
                await self._sell(site, place, is_first=True)
            await site.run(partial(Outbox.retry_dead, letters=letters))
            await self._settle()

    # --- the checker ---

    async def _judge(self, place: str, client: Client[Any]) -> None:
        namespace = _namespace_of(place)
        stock = await self._stage.run_in(self._office, partial(_stock_in, client.namespace(namespace), place))
        causes: dict[int, list[str]] = {}
        for site in self._sites:
            shown = await site.run(partial(_stock_in, place=place), namespace)
            self._verdict("" if shown == stock else f"a site shows {shown} for {place}, and the cluster {stock}")
            for letter in await site.run(Outbox.dead_letters):
                for number in _sales_in(letter).elements() if letter.key == place else ():
                    causes.setdefault(number, []).append(letter.cause)
        for sale in self._sales:
            count, letters = stock.count(sale.number), causes.get(sale.number, [])
            if sale.place == place and not _is_accounted_for(sale, count, letters):
                self._verdict(f"{sale} is in the stock {count} times, and in the letters {letters}")

    async def _judge_batches(self, client: Client[Any]) -> None:
        async def totals() -> tuple[int, int]:
            return await client.counter("batches").value(), await client.map_("cart:orders").size()

        wanted = sum(sale.is_batch and sale.end == "returned" for sale in self._sales)
        found = await self._stage.run_in(self._office, totals)
        self._verdict("" if found == (wanted, wanted) else f"{wanted} batches have left a counter and orders {found}")

    def _verdict(self, problem: str) -> None:
        self._stage.report.verdict("sales", problem)


def _is_accounted_for(sale: _Sale, count: int, letters: list[str]) -> bool:
    if sale.end == "raised":
        return not count and not letters
    has_rule = sale.site is not None and sale.site.has_rule
    if has_rule and ("conflict" in letters or (sale.is_cut_off and letters)):
        return False
    if letters == ["undecided"]:
        return count <= 1
    total = count + len(letters)
    return total == 1 or (total == 0 and sale.end == "unknown")
