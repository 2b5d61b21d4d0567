"""`explain` shows the answer of each node, and the writer of each value."""

import asyncio
import re

import pytest
from msgspec.structs import replace

from quorumcache import Client, DataKeys, Misuse, PermissionDenied
from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo, amend
from quorumcache.core.model import digest_of
from quorumcache.core.node.node import Node
from quorumcache.core.types.digests import digest_of_key, pack
from quorumcache.files.founding import found_cluster
from quorumcache.net.epoch_change import move
from quorumcache.net.serving.http_server import free_ports
from quorumcache.node import RunningNode
from quorumcache.testing import LocalCluster, behaviours
from sim.machines.environment import signed_by_admin
from tests.support.two_writers import WRITERS, result_of

#: The value of the key "k" in each namespace, after `fill`.
VALUES = {
    "default": "bob",
    "exact": "bob",
    "counters": 7,
    "sets": {"ada", "bob"},
    "maps": {"ada": 3, "bob": 4},
    "siblings": ["ada", "bob"],
}


async def fill(cluster):
    """Let ada and then bob write a key of each type. Return bob's client."""
    for name, number in (("ada", 3), ("bob", 4)):
        cache = await cluster.client(name, serializer="json")
        await cache.set("k", name)
        await cache.namespace("exact").set("k", name)
        await cache.counter("k").add(number)
        await cache.set_("k").add(name)
        await cache.map_("k").set(name, number)
        await cache.siblings("k").write(name)
        await all_nodes_agree(cache)
    return cache


async def all_nodes_agree(cache):
    """A write returns before the last node has it."""
    async with asyncio.timeout(30):
        for name in VALUES:
            while set(judgements(await cache.namespace(name).explain("k"))) != {"agrees"}:
                pass


def judgements(found):
    return [answer.judgement for answer in found.nodes.values()]


def lie_only_if(monkeypatch, lie, condition):
    kind = behaviours.BEHAVIOURS[lie]
    twist = kind.twist
    monkeypatch.setattr(kind, "twist", lambda self, node, q, r: twist(self, node, q, r) if condition(q) else r)


def test_each_part_has_its_writer():
    async def program(cluster):
        cache = await fill(cluster)
        found = await cache.explain("k")
        assert (found.value, found.writer, found.votes, found.needed) == ("bob", "bob", 4, 3)
        assert 0 < cache.time_us - found.time_us < 1e6
        for handle, parts in (
            (cache.counter, [(None, 3, "ada"), (None, 4, "bob")]),
            (cache.set_, [("ada", True, "ada"), ("bob", True, "bob")]),
            (cache.map_, [("ada", 3, "ada"), ("bob", 4, "bob")]),
            (cache.siblings, [(None, "ada", "ada"), (None, "bob", "bob")]),
        ):
            found = await handle("k").explain()
            assert [(x.name, x.value, x.writer) for x in found.parts] == parts
            assert found.writer is None

    result_of(program)


JUDGED = {
    "stale": {"older"},
    "forged-value": {"lies"},
    "forged-stamp": {"lies"},
    "corrupted-certificate": {"lies"},
    "withholds-values": {"unproven"},
    "lying-floor": {"missing"},
    "refuses-everything": {"refuses"},
    "silent": {"no answer"},
    "wrong-answers": {"no answer", "lies"},
    # A flipped bit may hit the clock, or any other part of a reply.
    "garbage-frames": {"no answer", "lies", "unproven", "agrees"},
}


@pytest.mark.thorough
async def test_each_built_in_lie():
    async with LocalCluster(writers=WRITERS, byzantine={3: "honest"}, tls=False) as cluster:
        cache = await fill(cluster)
        for lie in behaviours.BEHAVIOURS:
            await cluster.make_byzantine(3, lie)
            for found in await asyncio.gather(*(cache.namespace(x).explain("k", timeout=4) for x in VALUES)):
                assert (found.value, judgements(found)[:3]) == (VALUES[found.namespace], ["agrees"] * 3), lie
                liar = found.nodes["n3"]
                assert liar.judgement in JUDGED.get(lie, {"agrees"}), lie  # The other lies leave reads alone.
                if liar.judgement not in ("agrees", "older"):
                    assert (liar.value, liar.writer, liar.parts) == (None, None, ())


@pytest.mark.parametrize("lie", ["forged-value", "stale"])
async def test_a_lie_in_the_fast_read_alone_shows(monkeypatch, lie):
    lie_only_if(monkeypatch, lie, lambda request: isinstance(request, m.Read))
    async with LocalCluster(writers=WRITERS, byzantine={3: "honest"}) as cluster:
        cache = await fill(cluster)
        await cluster.make_byzantine(3, lie)
        for name in VALUES:
            found = await cache.namespace(name).explain("k")
            assert judgements(found) == [*["agrees"] * 3, "lies" if name in ("default", "exact") else "unproven"]


async def test_three_forgers_cannot_name_a_writer():
    async with LocalCluster(writers=WRITERS, byzantine=dict.fromkeys((1, 2, 3), "honest")) as cluster:
        cache = await fill(cluster)
        for node in (1, 2, 3):
            await cluster.make_byzantine(node, "forged-value")
        found = await cache.explain("k")
        assert (found.value, found.has_quorum, found.liars) == (None, False, ["n1", "n2", "n3"])
        assert [x.writer for x in found.nodes.values()] == ["bob", None, None, None]


async def test_a_node_that_lags_is_neither_accused_nor_repaired(monkeypatch):
    handle = Node.handle
    commits = []

    def lag(node, request, now_us, *rest):
        if node.index == 3 and isinstance(request, m.Commit):
            commits.append(request)
            return m.Reject(request.id, now_us, m.OVERLOADED)
        return handle(node, request, now_us, *rest)

    async with LocalCluster(writers=WRITERS, op_time=30) as cluster:
        cache = await fill(cluster)
        monkeypatch.setattr(Node, "handle", lag)
        async with await cluster.client("ada", serializer="json") as ada:
            await ada.set("k", "new")
        await cluster.kill(0)
        commits.clear()
        for _ in range(2):
            found = await cache.explain("k")
            assert (found.value, judgements(found)) == (None, ["no answer", "agrees", "agrees", "older"])
        assert not commits


def test_concurrent_writes_make_no_liars():
    async def write(cache, name):
        while True:
            await asyncio.gather(cache.set("k", name), cache.map_("k").set("x", name))

    async def program(cluster):
        caches = [await cluster.client(name, serializer="json") for name in WRITERS]
        tasks = [asyncio.create_task(write(*pair)) for pair in zip(caches, WRITERS, strict=True)]
        for _ in range(15):
            for found in (await caches[0].explain("k"), await caches[0].map_("k").explain()):
                assert not found.liars
                assert all(x.value == x.writer for x in found.parts or [found] if x.writer)
        for task in tasks:
            task.cancel()

    result_of(program, round_trip_ms=10)


def test_a_missing_value_says_why():
    async def program(cluster):
        for name in ("default", "exact"):
            cache = await cluster.client("ada", namespace=name)
            await cache.set_many({"deleted": b"1", "unreadable": b"{"})
            await cache.set("too large", bytes(2 << 20))
            await cache.delete("deleted")
            await cache.set("expired", b"1", ttl=0.2)
            await asyncio.sleep(0.3)
            for state in ("deleted", "expired", "unreadable", "too large", "absent"):
                found = await cache.namespace(serializer="json").explain(state)
                writer = None if state == "absent" else "ada"
                assert (found.state, found.value, found.writer, found.votes) == (state, None, writer, 4)

    result_of(program)


async def test_foreign_text_stays_text(monkeypatch):
    text = "<img src=x>\x1b[2J\nn9 agrees"
    refuse = lambda self, node, request, reply: m.Reject(request.id, reply.clock_us, m.OVERLOADED, text)  # noqa: E731
    monkeypatch.setattr(behaviours.RefusesEverything, "twist", refuse)
    async with LocalCluster(byzantine={3: "refuses-everything"}) as cluster:
        handle = (await cluster.client(serializer="str")).map_(text)
        await handle.set(text, text)
        found = await handle.explain()
    assert "<img" not in found._repr_html_()
    assert "&lt;img" in found._repr_html_()
    assert "\x1b" not in str(found)
    assert "\nn9" not in str(found)


async def test_encryption_and_refusals(tmp_path):
    spaces = [
        NamespaceInfo("secret", encryption="client", hide_keys=True),
        NamespaceInfo("fast", mode="primary"),
        NamespaceInfo("own", readers=("bob",)),
    ]
    async with LocalCluster(writers=WRITERS, namespaces=spaces) as cluster:
        cache = await cluster.client("ada", namespace="secret", data_keys=DataKeys.generate())
        await cache.set("k", b"red")
        found = await cache.explain("k")
        assert (found.value, found.writer) == (b"red", "ada")
        with pytest.raises(Misuse, match="primary"):
            await cache.namespace("fast").explain("k")
        with pytest.raises(PermissionDenied):
            await cache.namespace("own").explain("k")
    with pytest.raises(Misuse, match="quorumcache explain"):
        await Client(agent=tmp_path / "a").explain("k")


def test_an_old_cluster_file_and_a_revoked_writer():
    async def program(cluster):
        await fill(cluster)
        old = cluster.signed
        after = signed_by_admin(amend.revoke_writer(old.configuration, "bob"))
        await move(old.configuration, after, timeout_s=5, on_progress=id)
        await asyncio.sleep(1)
        left = {"counters": 3, "sets": {"ada"}, "maps": {"ada": 3}, "siblings": ["ada"]}
        for name in VALUES:
            found = await Client(old, namespace=name, serializer="json").explain("k")
            assert (found.value, found.votes) == (left.get(name), 4), found

    result_of(program)


async def test_only_the_nodes_of_the_key_vote():
    founded = found_cluster(nodes=6, addresses=[f"127.0.0.1:{x}" for x in free_ports(6)], max_skew_us=50_000)
    nodes = [RunningNode(founded.configuration, key, is_unused=True) for key in founded.nodes]
    try:
        await asyncio.gather(*(node.start() for node in nodes))
        async with Client(founded.signed, key=founded.writers["default"]) as cache:
            await cache.set_many(dict.fromkeys("abcdef", b"1"))
            for key in "abcdef":
                found = await cache.explain(key)
                assert (found.value, len(found.nodes), found.has_quorum) == (b"1", 4, True)
    finally:
        await asyncio.gather(*(node.stop() for node in nodes))


def test_explain_works_after_a_minute_of_virtual_time():
    async def program(cluster):
        cache = await cluster.client()
        await cache.set("k", b"1")
        await asyncio.sleep(60)
        found = await cache.explain("k")
        return found.value, found.votes

    assert result_of(program) == (b"1", 4)


def test_explain_stays_on_its_side_of_a_partition():
    async def program(cluster):
        ada, bob = await cluster.client("ada"), await cluster.client("bob")
        await ada.set("k", b"old")
        await asyncio.sleep(2)
        await bob.set("k", b"new")
        return [[node.value for node in (await each.explain("k")).nodes.values()] for each in (ada, bob)]

    timeline = "at 1 s split client 1 n0 | client 2 n1 n2 n3; never heal"
    assert result_of(program, timeline=timeline) == [[b"old", None, None, None], [None, b"new", b"new", b"new"]]


@pytest.mark.parametrize("namespace", ["default", "exact"])
def test_explain_lets_no_single_liar_revive_a_deleted_value(namespace):
    async def program(cluster):
        cache = await cluster.client(namespace=namespace)
        await cache.set("k", b"deleted")
        await cache.delete("k")
        await asyncio.sleep(700)
        cache = await cluster.client(namespace=namespace)
        found = await cache.explain("k")
        return await cache.get("k"), found.value, found.writer, found.nodes["n3"].judgement == "agrees"

    timeline = "at 0 s let n3 lie stale; at 600 s kill n0; never heal"
    assert result_of(program, timeline=timeline, beyond_f=True, time_s_max=2000) == (None, None, None, False)


def test_explain_finds_a_quorum_for_a_healthy_map_with_verify():
    async def program(cluster):
        names = (await cluster.client(verify=True)).map_("k")
        await names.set_many({str(number): b"1" for number in range(300)})
        await asyncio.sleep(1)
        return (await names.explain()).votes

    assert result_of(program) == 4


def shows_the_base_as_a_member(node, source, request, honest):
    if source >= 4 and isinstance(honest, m.OutlineReply) and honest.base:
        return replace(honest, entries=[honest.base])
    if source >= 4 and isinstance(request, m.Read) and (key := node.node.slots.keys.get(request.slots[0])):
        base = node.node.slots.entry_of(key.base)
        digest = digest_of(base.header)
        values = [base.header, pack([(base.header, base.salted)])] if honest.values else []
        return replace(honest, digests=digest_of_key(digest, {request.slots[0]: digest}), values=values)
    return honest


def test_explain_names_no_writer_for_an_invented_member():
    async def program(cluster):
        members = (await cluster.client()).set_("k")
        await members.add("tea")
        await asyncio.sleep(1)
        found = await members.explain()
        return found.value, found.nodes["n3"].parts

    assert result_of(program, lies={"n3": shows_the_base_as_a_member}) == ({"tea"}, ())


def test_only_the_outvoted_row_stands_out():
    async def program(cluster):
        ada, bob = await cluster.client("ada"), await cluster.client("bob")
        await asyncio.sleep(1)
        await ada.set("colour", b"red")
        await asyncio.sleep(1)
        await bob.set("colour", b"blue")
        await asyncio.sleep(1)
        return await ada.explain("colour")

    found = result_of(program, timeline="at 0 s let n3 lie stale; never heal")
    lines = str(found).splitlines()
    assert lines[:2] == [
        "'colour' in namespace default: 'blue', signed by bob",
        "3 of 4 nodes agree, and a quorum is 3.",
    ]
    assert re.fullmatch(r"n3 +'red' +ada +[\d:.]{12} +older: it has not received a later write, or hides it", lines[-1])
    assert ["background" in row for row in found._repr_html_().split("<tr")[2:]] == [False, False, False, True]
