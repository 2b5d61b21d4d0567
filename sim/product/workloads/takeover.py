"""All nodes lie together. A client with `verify=True` may fail or miss, but none of its calls shows a forgery.

The checker of this promise is `no-forgery`.
"""

import asyncio
import contextlib
from collections.abc import Awaitable, Callable
from dataclasses import replace
from functools import partial
from typing import Any, Final

from quorumcache.client import Client, Transaction
from quorumcache.client.watch import WatchEvent
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.config.amend import revoke_writer
from quorumcache.core.model import slot_of
from quorumcache.errors import QuorumCacheError
from quorumcache.redis_store.structures import long_string
from quorumcache.testing.behaviours import Stale
from quorumcache.testing.false_replies import entries_at
from sim.machines.environment import FastKey
from sim.product.world.cluster import Cluster
from sim.product.world.programs import until_done
from sim.product.world.stage import Stage
from sim.product.world.takeover import DECOY, FORGED, FORGED_SUM, TRICKS, Takeover

_CHECKER: Final = "no-forgery"
_TYPES: Final = ("register", "exact", "map", "set", "counter", "siblings")
_PLAIN: Final = ("t-register", "t-exact", "t-primary")
_GENUINE: Final = b"genuine"
_KEYS: Final = [b"k%d" % number for number in range(9)]
_CALL_S_MAX: Final = 4.0


async def _fill(client: Client, keys: list[bytes], value: bytes, amount: int) -> None:
    await asyncio.gather(
        *(client.namespace(name).set_many(dict.fromkeys(keys, value)) for name in _PLAIN),
        client.namespace("t-map").map_(keys[0]).set("name", value),
        client.namespace("t-set").set_(keys[0]).add(value),
        client.namespace("t-counter").counter(keys[0]).add(amount),
        client.namespace("t-siblings").siblings(keys[0]).write(value),
    )


class _Reader:
    """Reads in every way. `shown` has all that the client gave to the program: results, and arguments of callbacks."""

    def __init__(self, client: Client) -> None:
        self._client = client
        self.shown: list[tuple[str, object]] = []
        self._calls: dict[str, Callable[[], Awaitable[object]]] = {}
        key = _KEYS[0]
        exact = client.namespace("t-exact")
        for name in _PLAIN:
            space = client.namespace(name)
            self._calls |= {
                f"get in {name}": partial(space.get, key),
                f"large get in {name}": partial(space.get, b"large"),
                f"get_many in {name}": partial(space.get_many, _KEYS),
                f"proof in {name}": partial(space.get, key, with_proof=True),
                f"loader in {name}": partial(space.get_or_set, _KEYS[1], self._load),
                f"near cache in {name}": partial(space.near(staleness=0.1).get, key),
                f"copy in {name}": partial(space.near(staleness=0).get, key),
                f"scan in {name}": space.scan,
            }
        self._calls |= {
            "update": partial(exact.update, _KEYS[2], self._update),
            "transaction": self._transact,
            "map": client.namespace("t-map").map_(key).items,
            "name of a map": partial(client.namespace("t-map").map_(key).get, "name"),
            "set": client.namespace("t-set").set_(key).members,
            "counter": self._count,
            "siblings": client.namespace("t-siblings").siblings(key).values,
            "watch of a set": self._watch_set,
            "watch of values": self._watch_values,
        }

    async def read_all(self) -> list[str]:
        """Make all calls at once, and return the names of those that fail."""
        failed = dict.fromkeys(self._calls)

        async def call(name: str) -> None:
            with contextlib.suppress(QuorumCacheError, TimeoutError):
                self.shown.append((name, await asyncio.wait_for(self._calls[name](), _CALL_S_MAX)))
                del failed[name]

        await asyncio.gather(*map(call, self._calls))
        return list(failed)

    async def _load(self) -> bytes:
        return _GENUINE

    def _update(self, value: Any) -> bytes:
        self.shown.append(("the function of update", value))
        return _GENUINE

    async def _transact(self) -> None:
        async def read(transaction: Transaction) -> Any:
            self.shown.append(("the read of a transaction", await transaction.get(_KEYS[3])))

        await self._client.namespace("t-exact").transact(read)

    async def _count(self) -> object:
        total = await self._client.namespace("t-counter").counter(_KEYS[0]).value()
        return FORGED if total >= FORGED_SUM else total

    async def _watch_set(self) -> object:
        space = self._client.namespace("t-set")
        async with space.watch(key=_KEYS[0]) as watch:
            await space.set_(_KEYS[0]).add(_GENUINE)
            change = await anext(watch)
        return None if isinstance(change, WatchEvent) and change.deleted else change

    async def _watch_values(self) -> object:
        space = self._client.namespace("t-register")
        async with space.watch(key=_KEYS[4], values=True) as watch:
            await space.set(_KEYS[4], _GENUINE)
            return await anext(watch)


async def _revoke_behind_a_copy(cluster: Cluster, client: Client) -> None:
    """Revoke a writer while `client` has a copy of its value. All nodes go on confirming that copy."""
    near = client.near(staleness=0)
    async with client, cluster.client("leaked") as thief:
        await thief.set("stolen", FORGED)
        await near.get("stolen")
        await asyncio.sleep(0.2)
        liars = [Stale(program.machine.key.sign) for program in cluster.nodes]
        for program, liar in zip(cluster.nodes, liars, strict=True):
            for entry in entries_at(program.node, slot_of(b"default", b"stolen")):
                liar.remember(program.node, entry)
        await cluster.change(lambda configuration: revoke_writer(configuration, "leaked"))
        await client.get("any key shows the epoch")
        for program, liar in zip(cluster.nodes, liars, strict=True):
            program.machine.behaviour = liar
        with contextlib.suppress(QuorumCacheError):
            cluster.stage.report.verdict(_CHECKER, "a copy outlives a revocation" if await near.get("stolen") else "")
        for program in cluster.nodes:
            program.machine.behaviour = None


async def run(stage: Stage) -> None:
    """Try each trick on a new client, or on one that has checked the real values before."""
    draw = stage.world.random("workload")
    spaces = [NamespaceInfo(f"t-{kind}", type=kind) for kind in _TYPES] + [NamespaceInfo("t-primary", mode="primary")]
    is_revoked = draw.random() < 0.5
    cluster = Cluster(stage, more=spaces if is_revoked else [replace(each, writers=("app",)) for each in spaces])
    then = cluster.signed.configuration
    machines = [node.machine for node in cluster.nodes]

    async def fill() -> None:
        async with cluster.client() as client:
            await _fill(client, _KEYS, _GENUINE, 1)
            await _fill(client, [DECOY], FORGED, FORGED_SUM)
            for name in _PLAIN[:2]:
                await client.namespace(name).set(b"large", b"g" * (long_string.SHORT_BYTES_MAX + 100))

    def new_client() -> Client:
        return cluster.adopt(Client(cluster.signed, key=FastKey("app"), verify=True))

    async def attack() -> None:
        old = _Reader(new_client())
        failed = await old.read_all()
        stage.report.verdict("progress", f"among honest nodes, these calls fail: {failed}" if failed else "")
        if is_revoked:
            await _revoke_behind_a_copy(cluster, new_client())
            await old.read_all()
        for trick in draw.sample(list(TRICKS), len(TRICKS)):
            stage.report.event(f"all nodes lie: {TRICKS[trick]}", "takeovers")
            takeover = Takeover(trick, then, [machine.key for machine in machines], FastKey("leaked"))
            for machine in machines:
                machine.behaviour = takeover
            async with new_client() as client:
                reader = draw.choice((old, _Reader(client)))
                await reader.read_all()
            fooled = sorted({name for name, shown in reader.shown if FORGED.decode() in repr(shown)})
            stage.report.verdict(_CHECKER, f"the trick {trick} fools {fooled}" if fooled else "")
        for machine in machines:
            machine.behaviour = None

    await until_done(stage, "founder", fill)
    await stage.run_in(stage.process("reader"), attack)
