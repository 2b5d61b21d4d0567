"""Mistakes in calls are noticed: by a warning, or by a type checker."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from quorumcache.client import Client
from quorumcache.errors import DeadlineExceeded, Misuse
from quorumcache.testing import LocalCluster

PROGRAM = """
import quorumcache
from quorumcache import Client, SyncClient
from quorumcache.testing import LocalCluster

quorumcache.Cleint  # wrong
LocalCluster().sync_client(serialiser="json")  # wrong
names = SyncClient("cluster", serializer="str", call_timeout=1)
names.set("k", 7)  # wrong
names.get("k", "") + 1  # wrong
names.touch("k", tll=1)  # wrong
async def nothing(t: object) -> None: ...
async def number(t: object) -> int: return 1
async def transactions(client: Client[bytes]) -> int:
    await client.transact(nothing)
    await client.transact(lambda t: t.set("k", b"v"))
    await client.transact(number) + ""  # wrong
    return await client.transact(number)
names.map_("k").get("a", defualt=1)  # wrong
names.cached(tll=1)  # wrong
quorumcache.cached(Client("cluster"), tll=1)  # wrong
quorumcache.SyncWriteThrough(names, quorumcache.SqliteStore("file"), tll=1)  # wrong
names.mirror("k")["k"].upper()
names.mirror("k")["k"] + 1  # wrong
items = {"a": "b"}
names.set_many(items)
SyncClient("cluster").set("k", 7)  # wrong
SyncClient("cluster", serializer="jsno")  # wrong
SyncClient[int]("cluster", serializer="json").set("k", "7")  # wrong
SyncClient[int]("cluster", serializer="json").set("k", 7)
SyncClient("cluster", serializer="json").set("k", 7)
names.namespace(serializer="json").set("k", 7)
names.namespace("other").set("k", 7)  # wrong

async def main(typed: Client[bytes], plain: Client) -> None:
    await typed.set("k", "text")  # wrong
    await plain.set_many(items)

from dataclasses import dataclass, replace
from typing import cast
from quorumcache.client import Transaction, WatchEvent

@dataclass
class Item:
    count: int

def more(item: Item) -> Item: return Item(item.count + 1)
def most(values: list[Item]) -> Item: return max(values, key=lambda item: item.count)
async def later(item: Item | None) -> Item: return item or Item(0)
async def move(t: Transaction[Item]) -> None:
    t.set("b", await t.get("a"))
    t.set("b", 7)  # wrong
    (await t.get("a")).cuont  # wrong

async def mirrored(stock: Client[Item]) -> int:
    async with stock.mirror("k") as mirror:
        mirror["k"].cuont  # wrong
        mirror["k"] = Item(1)  # wrong
        return mirror["k"].count

async def values(stock: Client[Item], plain: Client, raw: Client[bytes]) -> int:
    await stock.update("k", more)
    await stock.update("k", later)
    await stock.update("k", lambda item: replace(item, count=item.count + 1))
    await stock.update("k", lambda item: int(item.count))  # wrong
    await stock.update("k", number)  # wrong
    await stock.map_("k").set("a", 7)  # wrong
    (await stock.map_("k").get("a")).count
    cast(dict[str, Item], await stock.map_("k").items())
    await stock.siblings("k", merge=most).write(7)  # wrong
    stock.siblings("k", merge=len)  # wrong
    (await stock.siblings("k").values())[0].cuont  # wrong
    await stock.transact(move)
    await raw.transact(move)  # wrong
    async for change in stock.map_("k").watch(values=True):
        if isinstance(change, WatchEvent):
            change.value.cuont  # wrong
    async for event in raw.namespace("counters").watch(values=True):
        if isinstance(event, WatchEvent):
            event.value + 1
    return await plain.update("k", lambda count: count + 1)

def blocking(stock: SyncClient[Item]) -> Item:
    stock.update("k", lambda item: "")  # wrong
    stock.map_("k").set("a", 7)  # wrong
    stock.map_("k")["a"] = 7  # wrong
    stock.map_("k").items()["a"].cuont  # wrong
    stock.siblings("k", merge=most).update(lambda item: 7)  # wrong
    stock.transact(lambda t: t.set("k", 7))  # wrong
    if isinstance(change := next(stock.map_("k").watch()), WatchEvent):
        change.value.cuont  # wrong
    return stock.update("k", more)

from typing import TypedDict

class Row(TypedDict):
    count: int

async def counters(stock: Client[Item], blocking: SyncClient[Item]) -> None:
    async for event in stock.namespace("counters").watch(values=True):
        if isinstance(event, WatchEvent):
            event.value + 1
    for event in blocking.namespace("siblings").watch(values=True):
        if isinstance(event, WatchEvent):
            len(event.value)

async def narrower(mixed: Client[Item | str], blocking: SyncClient[Item | str], rows: SyncClient[Row]) -> Item:
    item: Item = blocking.update("k", more)
    item = await mixed.siblings("k").update(more)
    item = blocking.siblings("k").update(more)
    rows.update("k", lambda row: {"count": 1})
    other = await mixed.update("k", lambda old: Item(old.count + 1))
    other = item
    return await mixed.update("k", more)

def computed(stock: SyncClient[Item], counts: SyncClient[int], lists: SyncClient[list[int]], way: int) -> int:
    if way == 1: return stock.update("k", more).count
    if way == 2: return counts.update("k", lambda _: 1) * 2 - 1
    if way == 3: return counts.update("k", lambda _: 1) > 10
    if way == 4: return counts.update("k", lambda _: 1) == 1
    if way == 5: return lists.update("k", lambda _: [1])[0]
    if way == 6: return lists.update("k", lambda _: [1]).pop()
    if way == 7: return sum(lists.update("k", lambda _: [1]))
    return max(lists.update("k", lambda _: [1]))

async def buffers(raw: Client[bytes], blocking: SyncClient[bytes], data: bytearray) -> bytearray:
    blocking.update("k", lambda _: data)
    blocking.siblings("k", merge=lambda _: data).write(data)
    blocking.transact(lambda t: t.set("k", data))
    await raw.siblings("k").update(lambda _: data)
    async with raw.transaction() as t:
        t.set("k", memoryview(data))
    return await raw.update("k", lambda _: data)
"""


async def test_a_pattern_lists_and_deletes_and_a_star_in_a_prefix_warns(client: Client) -> None:
    await client.set_many(dict.fromkeys(["user:1:name", "user:1:city", "star*"], b""))
    with pytest.warns(UserWarning, match="star in a prefix"):
        assert [key async for key in client.keys("user:*")] == []
    with pytest.warns(UserWarning, match="star in a prefix"):
        assert await client.delete_prefix("user:*") == 0
    with pytest.raises(Misuse, match="not both"):
        await client.scan("user:", pattern="*")
    assert [key async for key in client.keys(pattern="user:?:n*")] == ["user:1:name"]
    assert (await client.delete_prefix("star*"), await client.delete_pattern("*:name")) == (1, 1)
    assert (await client.scan(pattern=b"*")).keys == [b"user:1:city"]


@pytest.mark.parametrize("prefix", [b"\x00id*", b"id*\xff"])
async def test_a_star_in_a_binary_prefix_does_not_warn(client: Client, prefix: bytes) -> None:
    assert [key async for key in client.keys(prefix)] == []


async def test_call_timeout_limits_each_call() -> None:
    async with LocalCluster(f=0, tls=False, byzantine={0: "silent"}) as cluster:
        with pytest.raises(DeadlineExceeded, match=r"within 0\.5 s"):
            await (await cluster.client(call_timeout=0.5)).get("k")


async def test_the_names_of_a_map_do_not_depend_on_its_values(client: Client) -> None:
    await client.map_("user").set_many({"name": b'"Ada"', "photo": b"\xff"})
    assert await client.namespace(serializer="json").map_("user").names() == ["name", "photo"]


@pytest.mark.slow
def test_mypy_finds_misspelt_options_and_wrong_values(tmp_path: Path) -> None:
    (program := tmp_path / "program.py").write_text(PROGRAM)
    done = subprocess.run(
        [sys.executable, "-m", "mypy", "--strict", program], capture_output=True, text=True, check=False
    )
    wrong = {number for number, line in enumerate(PROGRAM.split("\n"), 1) if line.endswith("# wrong")}
    assert set(map(int, re.findall(r"program.py:(\d+): error", done.stdout))) == wrong, done.stdout
