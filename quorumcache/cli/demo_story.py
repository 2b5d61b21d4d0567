"""The first part of the demo: two writers collide while a node lies, and both changes stay."""

import asyncio
import logging
from typing import Final

from rich.console import Console

from quorumcache.errors import Unavailable
from quorumcache.testing import LocalCluster

_PURCHASES: Final = {"ada": "tea", "bob": "milk"}
_VISITS: Final = 100
_NODES: Final = {0: "honest", 1: "honest", 2: "honest", 3: "forged-value"}
_PRICE: Final = "4.20 EUR"


def _union(carts: list[list[str]]) -> list[str]:
    return sorted(set[str]().union(*carts))


async def collide(console: Console) -> bool:
    """Tell the story with real results, and return whether they are right."""
    # The nodes run in this process. On a slow machine, they have time to warn about the liar.
    log = logging.getLogger("quorumcache")
    level = log.level
    log.setLevel(logging.ERROR)
    try:
        return await _tell(console)
    finally:
        log.setLevel(level)


async def _tell(console: Console) -> bool:
    console.print("[bold]Two writers, one cart, and a liar[/]\nOf four nodes, n3 forges its answers.", highlight=False)
    async with LocalCluster(writers=tuple(_PURCHASES), byzantine=_NODES) as cluster:
        writers = {name: await cluster.client(name, serializer="json") for name in _PURCHASES}
        reader = await cluster.client(None, serializer="json")
        console.print("1. Ada and Bob write one cart at the same moment. The nodes keep both:", highlight=False)
        await asyncio.gather(*(writers[name].siblings("cart").write([item]) for name, item in _PURCHASES.items()))
        cart = reader.siblings("cart", merge=_union)
        for sibling in (await cart.values()).siblings:
            console.out(f"     {sibling.value}, signed by {sibling.writer}", highlight=False)
        merged = await cart.value()
        console.out(f"2. A reader merges them by its own rule, and gets {merged}.", highlight=False)
        await asyncio.gather(*(each.counter("visits").add() for each in writers.values() for _ in range(_VISITS)))
        total = await reader.counter("visits").value()
        console.out(
            f"3. Each adds 1 to a counter {_VISITS} times, without taking turns. It reads {total}.", highlight=False
        )
        lies = await cluster.lies_told()
        trusting, verifying = await _read_from_liars(cluster)
    is_right = merged == sorted(_PURCHASES.values()) and total == len(writers) * _VISITS
    verdict = "[green]Every change is there.[/]" if is_right else "[red]A change is missing: this is a bug.[/]"
    console.print(f"n3 lied {lies} times, and the others outvoted it. {verdict}", highlight=False)
    ending = "refuses it" if verifying is None else f"returns {verifying!r}"
    console.out(f"If all four lie, get returns {trusting!r}. With verify=True, it {ending}.\n", highlight=False)
    return is_right and verifying in (None, _PRICE)


async def _read_from_liars(cluster: LocalCluster) -> tuple[str | None, str | None]:
    """Let all nodes forge a value. Return what a client reads without `verify`, and with it."""
    trusting, verifying = [await cluster.client(serializer="str", verify=verify) for verify in (False, True)]
    await trusting.set("price", _PRICE)
    for node in _NODES:
        await cluster.make_byzantine(node, "forged-value")
    forged = await trusting.get("price")
    try:
        return forged, await verifying.namespace(timeout=0.5).get("price")
    except Unavailable:
        return forged, None
