"""Transactions with random commands of all types. Each one also adds its number to a list, the *journal*.

The journal thus has the order of all transactions that took effect, even of those without a reply. The checker runs
them in that order on records in memory. It uses the same command functions, so it tests storage and not the commands.

Checker `journal`: replies and values are the same as in that run in memory.
"""

import asyncio
from io import BytesIO
from typing import Any, Final

from quorumcache.core.model import slot_parts
from quorumcache.gateway.redis.execution.table import find
from quorumcache.gateway.redis.protocol.encoding import encode
from quorumcache.redis_store.keyspace.keys import Blocked
from quorumcache.redis_store.structures import long_string
from sim.product.checkers.history import Call
from sim.product.checkers.in_memory import InMemory
from sim.product.checkers.pages import check_pages
from sim.product.grammar import TEMPLATES, draw_command, templates
from sim.product.world.cluster import Cluster
from sim.product.world.gateways import Error, Gateways, Words, reply_in, words
from sim.product.world.stage import HEALING_S_MAX, USER_PATIENCE_S, Died, Stage

_JOURNAL_KEY: Final = b"order"
#: The replies to these commands depend on the time, on chance, or on keys that the transaction does not use.
_UNCOMPARED: Final = (b"TTL", b"EXPIRETIME", b"SCAN", b"RANDFIELD", b"RANDMEMBER", b"KEYS", b"XINFO", b"XPENDING")
_READS_OF_ALL: Final = ("GET", "HGETALL", "SMEMBERS", "LRANGE 0 -1", "ZRANGE 0 -1 WITHSCORES", "XRANGE - +")


class _Journal:
    def __init__(self, stage: Stage, gateways: Gateways) -> None:
        self._stage = stage
        self._gateways = gateways
        self._draw = draw = stage.world.random("workload")
        self._templates = templates(draw.sample(list(TEMPLATES), 3), is_redis_8=True)
        self._database = draw.choice((0, 0, 3))
        self._calls: list[Call] = []
        self._reference = InMemory()
        self._reference.now_ms = 0

    async def use(self) -> None:
        while self._stage.is_faulty:
            commands = [self._command() for _ in range(self._draw.choice((1, 4, 20, 40)))]
            call = Call([words("RPUSH", _JOURNAL_KEY, len(self._calls)), *commands], self._stage.world.now_us)
            self._calls.append(call)
            await asyncio.wait([self._stage.spawn(self._send(call))], timeout=USER_PATIENCE_S)
            await self._stage.think()

    async def problem(self) -> str:
        """Return how the replies or the stored values differ from the journal's, or an empty string."""
        done = 0
        while True:
            keys = [slot_parts(slot)[1] for slot in self._reference.roots]
            reads = [words(name, key, *rest) for key in keys for name, *rest in map(str.split, _READS_OF_ALL)]
            last = await self._insist([words("LRANGE", _JOURNAL_KEY, 0, -1), *reads])
            assert last.replies is not None
            order = [self._calls[int(number)] for number in last.replies[0]]
            # The first pass learns the keys. Later ones are for transactions that took effect late.
            for call in order[done:] or [last]:
                if problem := self._replay(call):
                    return problem
            if done == len(order):
                break
            done = len(order)
        for number, call in enumerate(self._calls):
            count = last.replies[0].count(b"%d" % number)
            if not int(call.end_us < last.start_us) <= count <= int(not call.is_refused):
                return f"the journal has this transaction {count} times: {call}"
        return ""

    def _command(self) -> Words:
        """Return a command that a gateway takes into a transaction."""
        while True:
            drawn = draw_command(self._draw, "!" + self._draw.choice(self._templates).removeprefix("!"))
            if (command := find(drawn[0])) is not None and not command.check(drawn):
                return tuple(drawn)

    async def _insist(self, commands: list[Words]) -> Call:
        async with asyncio.timeout(HEALING_S_MAX):
            while True:
                await self._send(call := Call(commands, self._stage.world.now_us))
                if call.replies is not None:
                    return call
                await asyncio.sleep(0.5)

    async def _send(self, call: Call) -> None:
        report = self._stage.report
        gateway = await self._gateways.pick()
        report.event(f"{gateway.process.name} <- {call}", "calls")
        try:
            *_, reply = await gateway.call(
                [words("SELECT", self._database), words("MULTI"), *call.commands, words("EXEC")]
            )
        except Died:
            return
        report.event(f"{gateway.process.name} -> {reply!r} for {call.commands[0]}")
        if not isinstance(reply, Error):
            call.replies, call.end_us = reply, self._stage.world.now_us
            report.result.counts["replies"] += 1
        elif reply.startswith("UNAVAILABLE"):
            call.is_refused = True
        elif not reply.startswith("OUTCOMEUNKNOWN"):
            report.verdict("journal", f"the reply to {call} is {reply}")

    def _replay(self, call: Call) -> str:
        self._reference.now_ms = max(self._reference.now_ms, call.start_us // 1000)
        for at, command in enumerate(call.commands):
            expected = _as_received(self._reference.run(*command))
            if call.replies is not None and not command[0].endswith(_UNCOMPARED) and call.replies[at] != expected:
                return f"after {call.commands[0]}, the reply to {command} is {call.replies[at]!r}, not {expected!r}"
        return ""


def _as_received(reply: Any) -> Any:
    parts: list[Any] = []
    encode(parts, reply.reply if isinstance(reply, Blocked) else reply, False)
    return reply_in(BytesIO(b"".join(parts)))


async def run(stage: Stage) -> None:
    """Check that each transaction has all its effects or none, and that exactly the needed pages stay."""
    stage.patches.set(long_string, "STRING_PAGE_BYTES", 512)
    stage.patches.set(long_string, "SHORT_BYTES_MAX", 1024)
    cluster = Cluster(stage)
    journal = _Journal(stage, Gateways(cluster))
    await cluster.amid_faults(journal.use(), journal.use(), share=0.7)
    stage.report.verdict("journal", await journal.problem())
    await check_pages(cluster)
