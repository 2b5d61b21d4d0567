"""A restore without --overwrite replaces no name of a map or set that a program has set or removed."""

import asyncio
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import pytest

from quorumcache.core.model import Header
from quorumcache.core.node.handlers import conditions
from quorumcache.core.node.store.slots import Slots
from quorumcache.ops import rewrite
from tests.ops.test_restore import Site, site_in

#: More names than fit into the batch of a new base.
NAMES = [f"{number:03}" for number in range(300)]


async def restore_after(site: Site, program: Callable[[], Awaitable[None]]) -> None:
    """Restore, and run `program` between the restore's look at the key and its writes."""
    loop, write_all = asyncio.get_running_loop(), rewrite.write_all

    async def after_program(*given: Any) -> None:
        await asyncio.wrap_future(asyncio.run_coroutine_threadsafe(program(), loop))
        await write_all(*given)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rewrite, "write_all", after_program)
        await site.run("restore")


async def begin_restore(site: Site) -> None:
    """Let a restore die after its first name."""
    write_all = rewrite.write_all
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(rewrite, "write_all", lambda space, names, *more: write_all(space, names[:1], *more))
        await site.stop_restore(1)


async def check_map(site: Site, *, is_repeated: bool) -> None:
    cart = site.client.map_("k")
    await cart.set_many(dict.fromkeys(NAMES, b"old"))
    await site.run("backup")
    await cart.delete()
    if is_repeated:
        await begin_restore(site)

    async def program() -> None:
        await cart.set_many({"001": b"new", "299": b"new"})
        await cart.remove("002")

    await restore_after(site, program)
    kept = {name: b"old" for name in NAMES if name != "002"}
    assert await cart.items() == kept | {"001": b"new", "299": b"new"}
    assert await cart.ttl() == float("inf")


@pytest.mark.parametrize("is_repeated", [False, True], ids=["the program creates the map", "repetition"])
async def test_a_restore_keeps_names_that_change_after_its_look(tmp_path: Path, is_repeated: bool) -> None:
    async with site_in(tmp_path) as site:
        await check_map(site, is_repeated=is_repeated)


@pytest.mark.parametrize("behaviour", ["equivocating-grants", "refuses-everything"])
async def test_a_liar_makes_a_restore_neither_replace_nor_skip_a_name(tmp_path: Path, behaviour: str) -> None:
    async with site_in(tmp_path, f=1, byzantine={0: behaviour}) as site:
        await check_map(site, is_repeated=True)


async def test_a_repeated_restore_keeps_an_element_removed(tmp_path: Path) -> None:
    async with site_in(tmp_path) as site:
        tags = site.client.set_("k")
        await tags.add("a", "b", "c")
        await site.run("backup")
        await tags.delete()
        await begin_restore(site)
        await restore_after(site, lambda: tags.remove("b"))
        assert await tags.members() == {"a", "c"}


async def test_a_refused_name_without_an_entry_is_written_again(tmp_path: Path) -> None:
    refusals = iter([True, True])
    is_unwritten = conditions.is_unwritten
    async with site_in(tmp_path) as site:
        cart = site.client.map_("k")
        await cart.set("a", b"old")
        await site.run("backup")
        await cart.delete()
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(conditions, "is_unwritten", lambda *given: not next(refusals, False) and is_unwritten(*given))
            await site.run("restore")
        assert (await cart.items(), list(refusals)) == ({"a": b"old"}, [])


async def test_refused_names_do_not_pile_up_promises(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """While one node refuses, the others promise. A key with too many promises takes no write of a program."""
    is_unwritten, asked, refused = conditions.is_unwritten, set[bytes](), set[bytes]()
    counts = []

    def refuse_once(slots: Slots, header: Header, since_us: int) -> bool:
        if header.slot in asked:
            refused.discard(header.slot)
        else:
            refused.add(header.slot)
        asked.add(header.slot)
        counts.append(len(refused))
        return header.slot not in refused and is_unwritten(slots, header, since_us)

    async with site_in(tmp_path) as site:
        cart = site.client.map_("k")
        await cart.set_many(dict.fromkeys(NAMES, b"old"))
        await site.run("backup")
        await cart.delete()
        monkeypatch.setattr(rewrite, "_NAMES_AT_ONCE", 100)
        monkeypatch.setattr(conditions, "is_unwritten", refuse_once)
        await site.run("restore")
        assert (len(await cart.items()), max(counts)) == (len(NAMES), 100)
