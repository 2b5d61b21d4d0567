"""The first part of the demo: two writers collide while a node lies, and both changes stay."""

from __future__ import annotations

import asyncio
import logging
from typing import Final

from rich.console import Console

from quorumcache.testing import LocalCluster

_PURCHASES: Final = {"ada": "tea", "bob": "milk"}
_VISITS: Final = 100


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
    async with LocalCluster(writers=tuple(_PURCHASES), byzantine={3: "forged-value"}) as cluster:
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
    is_right = merged == sorted(_PURCHASES.values()) and total == len(writers) * _VISITS
    verdict = "[green]Every change is there.[/]" if is_right else "[red]A change is missing: this is a bug.[/]"
    console.print(f"n3 lied {lies} times, and the others outvoted it. {verdict}\n", highlight=False)
    return is_right
