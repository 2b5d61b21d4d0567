"""Redis keys of all types that outgrow a page, change and expire. Some calls are MULTI or scripts.

Some groups of keys get the less common commands: those for streams, HyperLogLogs and fields that expire.

Checkers `linearizable` and `listings`: some order of the calls gives the same replies and expiry times in a plain
model. A call with `UNAVAILABLE` has no effect. `KEYS` and `SCAN` list the keys that exist.

`expiries` is another name of this workload. `collections`, `strings` and `commands` have only one sort of keys.
"""

import asyncio
from collections.abc import Sequence
from fnmatch import fnmatchcase
from typing import Final

import msgspec

from quorumcache.redis_store.executor.store import write_records
from sim.machines.stops import log_uniform
from sim.product.checkers.history import Call, History
from sim.product.checkers.pages import open_database
from sim.product.workloads.groups import COLLECTION_KINDS, Group, Strings, check_groups, shorten_strings
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Gateways, Words, words
from sim.product.world.stage import Stage

#: The sorts of groups. Each is also the name of this workload with only such groups.
SORTS: Final = ("collections", "strings", "commands")
#: Type -> commands. `_Varied._words_for` explains the words that begin with a dollar sign.
_TEMPLATES: Final = {
    "list": (
        "LINDEX $key 7",
        "LSET $key -1 $value",
        "LINSERT $key BEFORE $item $value",
        "LREM $key 0 $item",
        "LMOVE $key $other LEFT RIGHT",
    ),
    "hash": (
        "HMGET $key $members",
        "HLEN $key",
        "HRANDFIELD $key",
        "HPEXPIREAT $key $soon FIELDS 3 $members",
        "HPEXPIREAT $key $soon FIELDS 3 $members",
        "HPERSIST $key FIELDS 3 $members",
    ),
    "set": ("SMISMEMBER $key $members", "SCARD $key", "SRANDMEMBER $key", "SUNIONSTORE $key $key $other"),
    "zset": (
        "ZMSCORE $key $members",
        "ZCOUNT $key $number +inf",
        "ZRANDMEMBER $key",
        "ZPOPMIN $key 2",
        "ZREMRANGEBYRANK $key 0 8",
    ),
    "stream": (
        *["XREADGROUP GROUP group $consumer COUNT 5 STREAMS $key >"] * 3,
        *["XGROUP CREATE $key group 0 MKSTREAM"] * 2,
        "XREVRANGE $key + -",
        "XDEL $key $ids",
        "XTRIM $key MAXLEN 8",
        "XACK $key group $ids",
        "XCLAIM $key group $consumer 0 $ids JUSTID",
        "XPENDING $key group - + 1000",
        "XINFO GROUPS $key",
        "XINFO CONSUMERS $key group",
        "XGROUP DELCONSUMER $key group $consumer",
        "XGROUP DESTROY $key group",
    ),
    "hll": ("PFMERGE $key $other",),
}
_PATTERNS: Final = ("*", "g?-s*", "*-[hl]*[^1]", "g[0-3]-*0")
#: How version 0.1.0 began a hash and a set, which it stored as one value.
_OLD_MARKS: Final = {"hash": b"\xc1qh\x01", "set": b"\xc1qs\x01"}


class _Varied(Group):
    """Two keys of one type."""

    def __init__(self, stage: Stage, name: str, kind: str) -> None:
        removes = 0 if kind in ("stream", "hll") else 1
        super().__init__(stage, name, kind, 2, remove=removes, read=1, delete=0.2, move=0.3, prolong=0.5)
        self._last = 0

    def add(self, key: bytes, size: int) -> Words:
        self._last += 1 if self.kind == "stream" else size
        if self.kind == "stream":
            return words("XADD", key, f"{self._last}-0", "field", f"value-{self._last:040}")
        return words("PFADD", key, *self._members(size)) if self.kind == "hll" else super().add(key, size)

    def read(self, key: bytes) -> Words:
        if self.kind == "stream":
            return words("XRANGE", key, "-", "+")
        return words("PFCOUNT", key) if self.kind == "hll" else super().read(key)

    def command(self) -> Words:
        if self._draw.random() < 0.35:
            return super().command()
        keys = self._draw.sample(self.history.keys, 2)
        template = self._draw.choice(_TEMPLATES[self.kind])
        return words(*(each for word in template.split() for each in self._words_for(word, keys)))

    async def fill(self, cluster: Cluster, gateways: Gateways) -> None:
        """Give both keys pages. The second hash or set is instead stored as version 0.1.0 did."""
        for key in self.history.keys:
            if self.kind in _OLD_MARKS and key == self.history.keys[1]:
                command = self.add(key, 12)
                database = await open_database(cluster)
                data = _OLD_MARKS[self.kind] + msgspec.msgpack.encode(command[2:])
                await write_records(database, [(database.string_slot(key), data)])
                self.history.calls.append(Call([command], 0, self._stage.world.now_us, (12,)))
            elif self.kind == "stream":
                group = words("XGROUP", "CREATE", key, "group", 0, "MKSTREAM")
                await self.history.insist(gateways, group, *(self.add(key, 1) for _ in range(8)))
            else:
                await self.history.insist(gateways, self.add(key, 20))

    def _words_for(self, word: str, keys: list[bytes]) -> list[bytes | str | int]:
        draw = self._draw
        recent = range(max(1, self._last - 16), self._last + 1)
        match word:
            case "$key" | "$other":
                return [keys[word == "$other"]]
            case "$members":
                return [*self._members(3)]
            case "$ids":
                return [f"{number}-0" for number in draw.sample(recent, 4)]
            case "$number" | "$item":
                return [draw.choice(recent) if word == "$number" else f"item-{draw.choice(recent):07}"]
            case "$value":
                return [f"value-{draw.getrandbits(32)}"]
            case "$consumer":
                return [draw.choice(("ann", "bob"))]
            case "$soon":
                return [self._stage.world.now_us // 1000 + round(log_uniform(draw, 60, 4000))]
        return [word]


async def _check_listings(stage: Stage, gateways: Gateways, keys: list[bytes]) -> None:
    """Compare listings with EXISTS. Only keys count that are the same before and after them."""
    history = History(stage, keys)
    listed = dict[str, list[bytes]]()
    pattern = stage.world.random("listings").choice(_PATTERNS)
    probes = [words("EXISTS", key) for key in keys]
    before = await history.insist(gateways, *probes)
    listed["KEYS"] = list((await history.insist(gateways, words("KEYS", pattern)))[0])
    listed["KEYS in MULTI"] = list((await history.insist(gateways, probes[0], words("KEYS", pattern)))[1])
    cursor, listed["SCAN"] = b"0", []
    while True:
        ((cursor, page),) = await history.insist(gateways, words("SCAN", cursor, "MATCH", pattern, "COUNT", 3))
        listed["SCAN"] += page
        if cursor == b"0":
            break
    after = await history.insist(gateways, *probes)
    changing = {key for key, first, last in zip(keys, before, after, strict=True) if first != last}
    matching = {key for key in keys if fnmatchcase(key.decode(), pattern.replace("^", "!"))}
    expected = {key for key, exists in zip(keys, after, strict=True) if exists} & matching
    for name, found in listed.items():
        wrong = (set(found) ^ expected) - changing
        stage.report.verdict("listings", f"{name} {pattern} is wrong about {sorted(wrong)}" if wrong else "")


def _group(stage: Stage, name: str, sort: str) -> Group:
    draw = stage.world.random(f"sort of {name}")
    if sort == "commands":
        return _Varied(stage, name, draw.choice(list(_TEMPLATES)))
    keys_count = draw.choice((1, 1, 2))
    weights = {"expire": draw.choice((0, 0, 3)), "prolong": 1, "move": 1}
    if sort == "strings":
        return Strings(stage, name, "string", keys_count, add=6, remove=0, read=4, delete=0.5, **weights)
    return Group(stage, name, draw.choice(COLLECTION_KINDS), keys_count, delete=1, **weights)


async def run(stage: Stage, sorts: Sequence[str] = SORTS) -> None:
    """Check the replies and the pages, and that listings have exactly the keys that exist."""
    shorten_strings(stage)
    cluster = Cluster(stage)
    draw = stage.world.random("workload")
    gateways = Gateways(cluster)
    groups = [_group(stage, f"g{i}", draw.choice(sorts)) for i in range(4)]
    for group in groups:
        if isinstance(group, _Varied):
            await group.fill(cluster, gateways)
    await cluster.amid_faults(*(group.use(gateways) for group in groups for _ in range(draw.choice((1, 2, 3)))))
    await asyncio.gather(*(group.finish(gateways) for group in groups))
    await _check_listings(stage, gateways, [key for group in groups for key in group.history.keys])
    await check_groups(cluster, gateways, groups)
