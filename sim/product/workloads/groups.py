"""Random Redis commands for a few keys of one type, with their history. Several workloads use such groups."""

from collections.abc import Sequence
from itertools import count
from typing import Any, Final

from quorumcache.redis_store.structures import long_string
from sim.machines.stops import log_uniform
from sim.product.checkers.history import History
from sim.product.checkers.pages import check_pages
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Gateways, Words, words
from sim.product.world.stage import Stage

COLLECTION_KINDS: Final = ("list", "hash", "set", "zset")
_MEMBERS: Final = 30
_TINY_PAGE_BYTES: Final = 32
_SHORT_BYTES_MAX: Final = 64
_START_MAX: Final = 6 * _TINY_PAGE_BYTES


class Group:
    """Keys of one type, their history, and random commands for them. `weights` says how often each action comes."""

    def __init__(self, stage: Stage, name: str, kind: str, keys_count: int, **weights: float) -> None:
        self.kind = kind
        self.history = History(stage, [f"{name}-{kind}{number}".encode() for number in range(keys_count)])
        self.ttl_ms_max = 2000
        self._stage = stage
        self._draw = stage.world.random(f"group {name}")
        self._numbers = count()
        self._weights = {"add": 4.0, "remove": 2.0, "read": 2.0} | weights
        self._has_expiry = False

    def add(self, key: bytes, size: int) -> Words:
        """Return a command that adds or replaces `size` items."""
        members = self._members(size)
        numbers = [next(self._numbers) for _ in range(size)]
        if self.kind == "list":
            return words(self._draw.choice(("RPUSH", "LPUSH")), key, *(f"item-{number:07}" for number in numbers))
        if self.kind == "set":
            return words("SADD", key, *members)
        pairs = zip(members, numbers, strict=True) if self.kind == "hash" else zip(numbers, members, strict=True)
        return words("HSET" if self.kind == "hash" else "ZADD", key, *(word for pair in pairs for word in pair))

    def read(self, key: bytes) -> Words:
        """Return the command that reads all items."""
        name = {"list": "LRANGE", "hash": "HGETALL", "set": "SMEMBERS", "zset": "ZRANGE"}[self.kind]
        return words(name, key, *((0, -1) if name.endswith("RANGE") else ()))

    def prolong(self, key: bytes) -> Words:
        """Return a command that gives a key a distant expiry time. No rewrite by the product may change that time."""
        return words("PEXPIREAT", key, self._stage.world.now_us // 1000 + self._draw.randrange(10**6, 10**8))

    def command(self) -> Words:
        """Return any command."""
        draw = self._draw
        keys = self.history.keys
        key, (action,) = draw.choice(keys), draw.choices(list(self._weights), list(self._weights.values()))
        # An application that gives a key a time to live often changes that time soon.
        if self._has_expiry and draw.random() < 0.5:
            action = draw.choice(("persist", "expire"))
        self._has_expiry = action == "expire"
        match action:
            case "add":
                return self.add(key, draw.choice((1, 3, 12, 20)))
            case "remove" if self.kind == "list":
                return draw.choice((words("LPOP", key), words("RPOP", key), words("LTRIM", key, -12, -1)))
            case "remove":
                name = {"hash": "HDEL", "set": "SREM", "zset": "ZREM"}[self.kind]
                return words(name, key, *self._members(draw.choice((1, 10))))
            case "delete":
                return words("DEL", key)
            case "expire":
                ttl_ms = round(log_uniform(draw, 60, self.ttl_ms_max))
                return words("PEXPIREAT", key, self._stage.world.now_us // 1000 + ttl_ms)
            case "prolong":
                return self.prolong(key)
            case "persist":
                return words("PERSIST", key)
            case "move" if len(keys) > 1:
                source, target = draw.sample(keys, 2)
                return draw.choice((words("RENAME", source, target), words("COPY", source, target, "REPLACE")))
        return self.read(key)

    async def use(self, gateways: Gateways) -> None:
        """Send commands for as long as faults happen."""
        draw = self._draw
        while self._stage.is_faulty:
            commands = [self.command() for _ in range(draw.choice((1, 1, 1, 1, 2, 3)))]
            is_script = len(commands) > 1 and draw.random() < 0.3 and all(x[0] != b"RENAME" for x in commands)
            await self.history.send(await gateways.pick(), *commands, as_script=is_script)
            await self._stage.think()

    async def finish(self, gateways: Gateways) -> None:
        """Write and read each key once more. The write finishes any commit that a dead gateway has left."""
        for key in self.history.keys:
            await self.history.insist(gateways, self.add(key, 1))
            await self.history.insist(gateways, self.read(key))

    async def read_all(self, gateways: Gateways) -> tuple[Any, ...]:
        """Return the items of each key, and then the expiry times."""
        keys = self.history.keys
        return await self.history.insist(gateways, *map(self.read, keys), *(words("PEXPIRETIME", x) for x in keys))

    def _members(self, size: int) -> list[str]:
        return [f"member-{number:05}" for number in self._draw.sample(range(_MEMBERS), size)]


class Strings(Group):
    """Keys with strings. Each write has a text of its own, so that a read shows which writes it has seen."""

    def add(self, key: bytes, size: int) -> Words:
        """Return a command that writes about `size` times 8 bytes."""
        draw = self._draw
        text = f"<{next(self._numbers):06}>" * size
        return draw.choice(
            (
                words("SET", key, text),
                words("APPEND", key, text[: 2 * _TINY_PAGE_BYTES]),
                words("SETRANGE", key, draw.randrange(_START_MAX), text),
                words("SETRANGE", key, draw.randrange(_START_MAX), text[:8]),
                words("SETBIT", key, draw.randrange(8 * _START_MAX), draw.randrange(2)),
            )
        )

    def read(self, key: bytes) -> Words:
        """Return the command that reads the whole string."""
        return words("GET", key)

    def command(self) -> Words:
        """Return any command."""
        command = super().command()
        draw = self._draw
        if command[0] == b"GET" and draw.random() < 0.3:
            return words("GETRANGE", command[1], start := draw.randrange(_START_MAX), start + _TINY_PAGE_BYTES)
        return command


def shorten_strings(stage: Stage) -> None:
    """Let short strings outgrow a record."""
    stage.patches.set(long_string, "STRING_PAGE_BYTES", _TINY_PAGE_BYTES)
    stage.patches.set(long_string, "SHORT_BYTES_MAX", _SHORT_BYTES_MAX)
    stage.patches.set(long_string, "PATCHES_BYTES_MAX", stage.world.random("patches").choice((1, 40, 120)))


async def check_groups(cluster: Cluster, gateways: Gateways, groups: Sequence[Group]) -> None:
    """Check that exactly the needed pages stay, and that the replies are linearizable."""
    await check_pages(cluster)
    for group in groups:
        await group.read_all(gateways)
        group.history.check()
