"""Siblings with a merge rule of the user's own."""

import asyncio
import pickle

import pytest
from pycrdt import Doc, Text, merge_updates

from quorumcache import InvalidValue, Misuse
from quorumcache.core import messages as m
from quorumcache.core.node.node import Node
from quorumcache.testing import LocalCluster, check_merge


def union(carts):
    return sorted(set().union(*carts))


@pytest.fixture
async def site():
    async with LocalCluster(tls=False, writers=("ada", "bob")) as cluster:
        yield cluster


async def test_concurrent_updates_are_all_kept_beside_a_liar():
    async with LocalCluster(tls=False, byzantine={1: "stale"}) as cluster:
        carts = [(await cluster.client(serializer="json")).siblings("cart", merge=union) for _ in range(3)]
        assert await carts[0].value("empty") == "empty"
        await asyncio.gather(*(carts[n % 3].update(lambda items, n=n: [*(items or []), n]) for n in range(12)))
        assert sorted(await carts[0].value()) == list(range(12))


async def test_the_rule_of_a_crdt_library_keeps_every_edit(site):
    def opened(update):
        document = Doc()
        document.apply_update(update or document.get_update())
        return document, document.get("text", type=Text)

    def typing(word):
        def edit(update):
            document, text = opened(update)
            text += word
            return document.get_update()

        return edit

    def merge(updates):
        return merge_updates(*updates)

    check_merge(merge, [typing(word)(None) for word in "abc"], key=lambda update: str(opened(update)[1]))
    pages = [(await site.client(name)).siblings("page", merge=merge) for name in ("ada", "bob")]
    await asyncio.gather(*(pages[n % 2].update(typing(str(n))) for n in range(10)))
    assert sorted(str(opened(await pages[0].value())[1])) == list("0123456789")


async def test_a_rule_sees_the_writer_and_time_of_each_value(site):
    def prefer_ada(values):
        return max(values.siblings, key=lambda each: (each.writer == "ada", each.time_us)).value

    for name, value in (("ada", b"1"), ("ada", b"2"), ("bob", b"3")):
        price = (await site.client(name)).siblings("price", merge=prefer_ada)
        await price.write(value)
    assert await price.value() == b"2"
    assert type(pickle.loads(pickle.dumps(await price.values()))) is list


async def test_an_unreadable_value_names_its_writer_and_can_be_replaced(site):
    cart = (await site.client("ada", serializer="json")).siblings("cart", merge=union)
    await (await site.client("bob")).siblings("cart").write(b"{")
    with pytest.raises(InvalidValue, match="delete the key"):
        await cart.resolve(skip_unreadable=True)
    await cart.write(["tea"])
    with pytest.raises(InvalidValue, match=r"writer bob .*skip_unreadable"):
        await cart.value()
    assert await cart.resolve(skip_unreadable=True) == await cart.value() == ["tea"]


async def test_a_liar_cannot_make_a_writer_replace_a_value_that_it_has_not_seen(site, monkeypatch):
    """Two nodes answer before two writes of one client. The liar shows only the second, and the last node is slow."""
    ada, bob = [(await site.client(name, serializer="json")).siblings("cart", merge=union) for name in ("ada", "bob")]
    for item in "abc":
        await ada.write([item])
    handle, left_out = Node.handle, {0: b"bc", 1: b"bc", 3: b"b"}

    def answer(node, request, now_us, client=None):
        reply = handle(node, request, now_us, client)
        if isinstance(request, m.Commit):
            left_out.clear()
        elif left_out and isinstance(reply, m.ReadReply):
            reply.digests = node.key
        elif left_out and isinstance(reply, m.OutlineReply):
            reply.entries = [x for x in reply.entries if x.value[2] not in left_out[node.index]]
        return reply

    await site.kill(2)
    monkeypatch.setattr(Node, "handle", answer)
    await bob.update(lambda items: [*items, "d"])
    assert await bob.value() == list("abcd")


async def test_a_missing_rule_is_reported_before_the_first_conflict(site):
    with pytest.raises(Misuse, match="merge=rule"):
        await (await site.client("ada")).siblings("cart").value()


@pytest.mark.parametrize(
    ("rule", "law"), [(sum, "repetition"), (lambda x: x[0], "order"), (lambda x: sum(x) / len(x), "grouping")]
)
def test_check_merge_names_the_broken_law(rule, law):
    check_merge(max, [1, 2, 4])
    with pytest.raises(AssertionError, match=f"depends on {law}"):
        check_merge(rule, [1, 2, 4])


async def test_the_context_of_another_key_is_refused(site):
    ada = await site.client("ada")
    await ada.siblings("b").write(b"milk")
    await ada.siblings("a").write(b"tea")
    context = pickle.loads(pickle.dumps((await ada.siblings("a").read()).context))
    with pytest.raises(Misuse, match="another key"):
        await ada.siblings("b").write(b"jam", context)
    await (await site.client("bob")).siblings(b"a").write(b"jam", context)
    assert [await ada.siblings(key).values() for key in "ab"] == [[b"jam"], [b"milk"]]


async def test_a_value_that_the_rule_cannot_take_names_its_writer_and_can_be_replaced(site):
    ada, bob = [(await site.client(name, serializer="json")).siblings("cart", merge=union) for name in ("ada", "bob")]
    for cart, value in ((ada, ["tea"]), (bob, 7), (ada, ["jam"])):
        await cart.write(value)
    for call in (ada.value, ada.resolve, lambda: ada.update(list)):
        with pytest.raises(TypeError, match=r"writer bob\. .*skip_unreadable"):
            await call()
    with pytest.raises(InvalidValue, match="no value"):
        await ada.resolve(lambda carts: 1 / 0, skip_unreadable=True)
    assert await ada.resolve(skip_unreadable=True) == await bob.value() == ["jam", "tea"]
    await bob.write([7])  # Each value is fine alone, so none may be dropped.
    with pytest.raises(TypeError, match="from ada, bob"):
        await ada.resolve(skip_unreadable=True)


async def test_update_tries_again_if_others_have_filled_the_key_with_bytes(site, monkeypatch):
    monkeypatch.setattr("quorumcache.core.node.handlers.fields.rules.KEY_SIZE_MAX", 25_000)
    other, merged = (await site.client("bob")).siblings("page"), []

    async def overtaken(values):
        for _ in range(0 if merged else 2):
            await other.write(bytes(10_000))
        merged.append(values)
        return max(values)

    for value in (b"a", b"b"):
        await other.write(value)
    await (await site.client("ada")).siblings("page", merge=overtaken).update(lambda old: old * 10_000)
    assert (len(merged), await other.values()) == (2, [b"b" * 10_000])
