"""With a merge rule, `write` keeps its key from filling up, and a change costs its own size."""

import asyncio

import pytest
from pycrdt import Doc, Text, merge_updates

import sim
from quorumcache import PermissionDenied
from quorumcache.client.collections import crowding, siblings
from quorumcache.core import messages as m
from quorumcache.core.config import amend
from quorumcache.core.node.node import Node
from quorumcache.core.types.siblings import Siblings
from quorumcache.net.epoch_change import move
from quorumcache.wire import codec
from sim.machines.environment import signed_by_admin


def union(carts):
    return sorted(set().union(*carts))


def run(program, **options):
    return sim.check(program, seeds=[1], timeline="at 0 s heal", **options)[0]


@pytest.fixture
def only_if_full(monkeypatch):
    monkeypatch.setattr(siblings, "chance_to_look", lambda size_bytes, refusals: refusals)


async def cart_of(cluster, writer="default", merge=union):
    return (await cluster.client(writer, serializer="json")).siblings("cart", merge=merge)


def test_concurrent_writers_lose_nothing_and_do_not_fill_the_key():
    async def program(cluster):
        carts, counts = [await cart_of(cluster) for _ in range(6)], []

        async def write(first):
            for item in range(first, 120, 6):
                await carts[first].write([item])
                counts.append(0 if first else len(await carts[first].values()))

        await asyncio.gather(*map(write, range(6)))
        return await carts[0].value(), max(counts)

    items, count_max = run(program)
    assert items == list(range(120))
    assert count_max < 64


def test_large_values_are_merged_before_their_bytes_fill_the_key(monkeypatch):
    monkeypatch.setattr(siblings, "_says_full", lambda denied: False)

    async def program(cluster):
        page = (await cluster.client()).siblings("page", merge=max)
        for number in range(20):
            await page.write(bytes([number]) * 1_000_000)
        return (await page.value())[0]

    assert run(program) == 19


def test_a_full_key_is_merged_and_a_bad_value_then_names_its_writer(only_if_full):
    async def program(cluster):
        ada, bob = await cart_of(cluster, "ada"), await cart_of(cluster, "bob", None)
        for item in range(65):
            await ada.write([item])
        assert await ada.values() == [list(range(65))]
        for _ in range(64):
            await bob.write(7)
        with pytest.raises(PermissionDenied, match="merge some first"):
            await bob.write(7)
        with pytest.raises(TypeError, match="writer bob"):
            await (await cart_of(cluster, "bob")).write([65])

    run(program, writers=["ada", "bob"])


def test_a_bad_value_stops_no_write_while_there_is_room(monkeypatch):
    monkeypatch.setattr(siblings, "chance_to_look", lambda size_bytes, refusals: 1)

    async def program(cluster):
        cart = await cart_of(cluster)
        for value in (7, *([item] for item in range(20))):
            await cart.write(value)
        return await cart.resolve(skip_unreadable=True)

    assert run(program) == list(range(20))


@pytest.mark.parametrize("later", [[], [98]], ids=["deleted", "created again"])
def test_a_merge_does_not_undo_a_deletion(only_if_full, later):
    async def program(cluster):
        other = await cart_of(cluster, merge=None)

        async def overtaken(carts):
            await other.delete()
            if later:
                await other.write(later)
            return union(carts)

        for item in range(64):
            await other.write([item])
        await (await cart_of(cluster, merge=overtaken)).write([99])
        return union(await other.values())

    assert run(program) == [*later, 99]


def test_a_keystroke_moves_no_large_text_and_a_merge_hides_none(monkeypatch):
    """The editor has written the text itself, so its first merge has to include the text. No later one does."""
    monkeypatch.setattr(siblings, "chance_to_look", lambda size_bytes, refusals: 1)
    handle, sizes = Node.handle, []

    def measured(node, request, now_us, client=None):
        reply = handle(node, request, now_us, client)
        if isinstance(request, m.Commit | m.Read | m.Outline | m.Fields):
            sizes.append(len(codec.encode(request)) + len(codec.encode(reply)))
        return reply

    monkeypatch.setattr(Node, "handle", measured)

    async def program(cluster):
        editor, reader = [await cluster.client(namespace="siblings", verify=verify) for verify in (False, True)]
        page, document = editor.siblings("page", merge=lambda updates: merge_updates(*updates)), Doc()
        document["text"] = text = Text("." * 100_000)
        await page.write(document.get_update())
        async with reader.watch(key="page", values=True) as watch:
            for number in range(60):
                if number == 20:
                    sizes.clear()
                before = document.get_state()
                text.insert(number * 7, "x")
                await page.write(document.get_update(before))
                change = await watch.next(10)
        (copy := Doc()).apply_update(merge_updates(*change.value))
        return str(copy.get("text", type=Text)) == str(text), len(change.value)

    is_same, count = run(program)
    assert is_same
    assert count <= 16
    assert max(sizes) < 10_000


def test_update_tries_again_if_many_clients_fill_the_key_with_bytes(monkeypatch):
    monkeypatch.setattr("quorumcache.core.node.handlers.fields.rules.KEY_SIZE_MAX", 160_000)

    async def program(cluster):
        pages = [(await cluster.client()).siblings("page", merge=max) for _ in range(30)]
        await pages[0].write(bytes(9000))
        await asyncio.gather(*(page.update(lambda old: bytes([old[0] + 1]) * 9000) for page in pages))
        return (await pages[0].value())[0]

    assert run(program) >= 1


def values_after_a_revocation():
    async def program(cluster):
        ada, bob = await cart_of(cluster, "ada"), await cart_of(cluster, "bob")
        for item in range(0, 80, 2):
            await ada.write([item])
            await bob.write([item + 1])
        before = cluster.signed.configuration
        signed = signed_by_admin(amend.revoke_writer(before, "bob"))
        assert (await move(before, signed, timeout_s=5, on_progress=lambda progress: None)).is_done(before)
        return await ada.value([])

    return run(program, writers=["ada", "bob"])


def test_a_revocation_drops_only_its_writers_values():
    assert values_after_a_revocation() == list(range(0, 80, 2))


def test_mutant_that_merges_the_values_of_all_writers_is_caught(monkeypatch):
    monkeypatch.setattr(siblings, "mergeable", lambda values, writer, refusals: values)
    assert values_after_a_revocation() != list(range(0, 80, 2))


@pytest.mark.parametrize(("others_count", "left_count"), [(7, 8), (16, 1)])
def test_a_write_merges_other_writers_values_only_if_they_fill_the_key(monkeypatch, others_count, left_count):
    monkeypatch.setattr(siblings, "chance_to_look", lambda size_bytes, refusals: refusals > 8)
    monkeypatch.setattr(Siblings, "fields_max", 16)
    monkeypatch.setattr("quorumcache.core.types.siblings.SIBLINGS_OF_WRITER_MAX", 16)
    monkeypatch.setattr(crowding, "SIBLINGS_MAX", 16)

    async def program(cluster):
        ada, bob = await cart_of(cluster, "ada"), await cart_of(cluster, "bob")
        for item in range(17):
            await (bob if item < others_count else ada).write([item])
        return await ada.value(), len(await ada.values())

    assert run(program, writers=["ada", "bob"]) == (list(range(17)), left_count)
