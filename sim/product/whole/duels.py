"""Short trials on fresh keys: one call meets its rivals and a mishap, and the keys are read at once.

Under general faults, a later write or a call with an unknown outcome explains most wrong states. A duel has neither.
The duels of a *round* run side by side. They share their programs, their batches and the cost of one mishap.
"""

import asyncio
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from itertools import product
from typing import Final

from quorumcache.core.config import amend
from sim.product.plan import FOCUS_ROTATION, MISHAPS, OP_TIME_US
from sim.product.whole.action_run import Action
from sim.product.whole.aims import ACTIONS, HAS_FRAMEWORKS, aim_of
from sim.product.whole.failures import Failures
from sim.product.whole.hazards import Frozen, cut_off
from sim.product.whole.program import Program
from sim.product.whole.records import LIFE_CHANCES
from sim.product.whole.users import Users


def _named(*names: str) -> list[Action]:
    return [ACTIONS[name] for name in names if HAS_FRAMEWORKS or not name.startswith("backends")]


_WRITERS: Final = _named("values.set_value", "collections.count", "collections.add", "collections.write_sibling")
_DELETERS: Final = _named("values.delete", "collections.delete")
#: These read before and after a duel. They keep copies, or count other replies than `get` does.
_OBSERVERS: Final = _named("scopes.look", "near.near_get", "listings.list_keys", "values.get", "collections.read")
#: These read before a duel, and write after it. So they have to notice each kind of write.
_WITNESSES: Final = _named("loaders.load", "backends.get_or_set", "exact.transact")
#: Other calls may wait for a witness.
_WITNESS_S_MAX: Final = 0.3
_DUELS_IN_ROUND: Final = 12


class _Duel:
    """The program `own` runs `first`, and `other` observes. `took_s` says how long each action took last."""

    def __init__(
        self, users: Users, first: Action, space: str, own: Program, other: Program, took_s: dict[Action, float]
    ) -> None:
        self._users = users
        self._first = first
        self._own = own
        self._other = other
        self._took_s = took_s
        self._stage = users.records.stage
        self._draw = users.records.draw
        self.family = users.records.new_family(space)
        self._key = self._draw.choice(self.family.keys)
        self._fitting = [each for each in users.actions_of(space) if each.weight]
        self._related = [each for each in self._fitting if each.act.__module__ == first.act.__module__] or [first]
        self._observers = [first] if first in _OBSERVERS else self._at_most_one(_OBSERVERS)
        #: A moment within the first call.
        self.delay_s = self._draw.uniform(1e-6, took_s.get(first, 10 * self._stage.plan.latency_us / 1e6))
        self._stage.report.event(f"{first.name} has a duel on {self._key.name}", "duels")

    async def prepare(self) -> None:
        """Give the key a past."""
        first = [self._first]
        draw = self._draw
        for kind in draw.choice(((), [_WRITERS], [_WRITERS], [first], [first], [self._related, _WRITERS])):
            await self._call(self._one_of(kind), self._own if draw.random() < 0.7 else self._other)

    async def observe(self, count: int = 1) -> None:
        """Let the observers read."""
        for action in self._observers * count:
            await self._call(action, self._other)

    async def fight(self, strike_s: float, *, is_cancelled: bool) -> None:
        """Time the first call so that the mishap after `strike_s` meets it. Rivals come with it, or with the mishap."""
        draw = self._draw
        own = self._own
        users = self._users
        is_over = asyncio.Event()
        witnesses = self._at_most_one(_WITNESSES)
        watcher = users.pick()
        start_s = max(0.0, strike_s - self.delay_s)
        waiting = asyncio.gather(*(self._call(each, watcher, until=is_over) for each in witnesses))
        self._stage.director.call_later(strike_s + _WITNESS_S_MAX, is_over.set)

        async def later(action: Action, after_s: float, program: Program | None, limit_s: float = 0) -> None:
            await asyncio.sleep(after_s)
            await self._call(action, program if program and program.is_ready else users.pick(), limit_s)

        kinds = ([self._first], self._related, self._related, _WRITERS, _DELETERS, self._fitting)
        times_s = (start_s, strike_s, strike_s, start_s + draw.uniform(0, 2 * self.delay_s))
        is_batch = draw.random() < 0.3  # Calls of one program that begin together may be merged.
        chosen = map(self._one_of, draw.choices(kinds[:2] if is_batch else kinds, k=draw.choice((0, 1, 1, 2, 2, 3))))
        places = [(start_s, own)] if is_batch else list(product(times_s, (own, None)))
        rivals = [later(each, *draw.choice(places)) for each in chosen]
        await asyncio.gather(later(self._first, start_s, own, self.delay_s * is_cancelled), *rivals)
        self._stage.director.call_later(8 * self._stage.plan.latency_us / 1e6, is_over.set)
        await asyncio.gather(waiting, *(self._call(each, watcher) for each in witnesses))  # It may join the witness.

    async def inspect(self) -> None:
        """Read the keys. Perhaps repeat the first call, because its client may have kept a wrong state."""
        await self.observe()
        await self._users.inspect(self.family, is_thorough=False)
        if self._draw.random() < 0.25:
            await self._call(self._first, self._own)
            await self._users.inspect(self.family, is_thorough=False, only=[self._key])

    async def _call(
        self, action: Action, program: Program, limit_s: float = 0, until: asyncio.Event | None = None
    ) -> None:
        world = self._stage.world
        took_s = self._took_s
        began_us = world.now_us
        attempt = partial(self._users.attempt, action.act, self.family, self._key)
        if program.is_ready and await attempt(program, limit_s, until) and not until:
            took_s[action] = min((world.now_us - began_us) / 1e6, 2 * took_s.get(action, 1))

    def _one_of(self, actions: Sequence[Action]) -> Action:
        return self._draw.choice([each for each in actions if each in self._fitting] or self._related)

    def _at_most_one(self, actions: Sequence[Action]) -> list[Action]:
        fitting = [each for each in actions if each in self._fitting]
        return self._draw.sample(fitting, bool(fitting) and self._draw.random() < 0.6)


class Duels:
    """Plays the plan's duels. Most begin with an action of the plan's aim."""

    def __init__(self, users: Users, failures: Failures) -> None:
        self._users = users
        self._records = users.records
        self._failures = failures
        self._stage = users.records.stage
        self._cluster = users.records.cluster
        self._draw = self._stage.world.random("duels")
        self._liar = self._draw.choice(self._cluster.nodes).machine
        self._took_s: dict[Action, float] = {}

    async def play(self) -> None:
        """Play all duels. No other fault happens meanwhile."""
        stage = self._stage
        draw = self._draw
        plan = self._stage.plan
        stage.plan = replace(plan, failure_chance=0, stop_chance=0)
        mishaps = MISHAPS | ({"kill": 4} if plan.route == "agent" else {}) | ({plan.mishap: 8} if plan.mishap else {})
        if not self._cluster.shape.f:
            del mishaps["lag"]  # It comes with a liar.
        for mishap in draw.choices(list(mishaps), list(mishaps.values()), k=-(-plan.duels_count // _DUELS_IN_ROUND)):
            stage.start_faults()
            stage.network.faulty_until_us = 0
            await self._round([self._first_call() for _ in range(_DUELS_IN_ROUND)], mishap)
        self._liar.behaviour = None
        stage.start_faults(0)

    def _first_call(self) -> tuple[Action, str]:
        plan = self._stage.plan
        draw = self._draw
        is_stray = draw.random() < plan.stray_share
        return aim_of(replace(plan, focus=draw.choice(FOCUS_ROTATION), action="") if is_stray else plan, draw)

    async def _round(self, firsts: list[tuple[Action, str]], mishap: str) -> None:
        records = self._records
        stage = self._stage
        draw = self._draw
        stage.report.event(f"a round of duels meets the mishap {mishap!r}")
        records.expiry_chance, records.long_life_chance = draw.choice(LIFE_CHANCES)
        lies = [None, *self._cluster.lies] if stage.plan.node_fault == "lying" else [None]
        lie = Frozen if mishap == "lag" and draw.random() < 0.7 else draw.choice(lies)
        self._liar.behaviour = lie and lie(self._liar.key.sign)
        own = self._users.pick()
        other = self._users.pick()
        duels = [_Duel(self._users, *each, own, other, self._took_s) for each in firsts]
        await asyncio.gather(*(each.prepare() for each in duels))
        await asyncio.gather(*(each.observe(2) for each in duels))  # A copy is in full use from its second read on.
        strike_s = 6 * stage.plan.latency_us / 1e6 + draw.choice(duels).delay_s  # The witnesses have read by then.

        async def finish(duel: _Duel) -> None:
            await duel.fight(strike_s, is_cancelled=mishap == "cancel")
            if mishap != "failure":
                await duel.inspect()

        self._failures.fail_some(is_wanted=mishap == "failure")
        has_gateway = draw.choice(firsts)[0].place == "outside"
        await asyncio.gather(self._strike(mishap, strike_s, own, other, has_gateway), *map(finish, duels))
        self._failures.fail_some(is_wanted=False)
        await asyncio.gather(*(each.inspect() for each in duels if mishap == "failure"))
        if records.expiry_chance:  # Copies have to expire with their keys.
            await asyncio.sleep(draw.choice((0.06, 0.15, 0.4)))
            await asyncio.gather(*(each.observe() for each in duels))
        records.check(*(each.family for each in duels))

    async def _strike(self, mishap: str, delay_s: float, own: Program, other: Program, has_gateway: bool) -> None:
        """Let the mishap befall the process that talks to the nodes. Or let a correct node lag for all but `other`."""
        stage = self._stage
        draw = self._draw
        gateways = self._records.gateways
        if mishap == "lag":
            name = draw.choice([x for x in self._cluster.nodes if x.machine is not self._liar]).process.name
            duration_us = round(delay_s * 1e6) + 50 * stage.plan.latency_us
            near = other.connected.name
            stage.network.partition(duration_us, lambda one, two: one == name and two != near)
        await asyncio.sleep(delay_s)
        process = gateways.running[-1].process if has_gateway and gateways else own.connected
        if mishap == "kill":
            stage.kill(process if has_gateway or draw.random() < 0.7 else own.process)
        elif mishap in ("delay", "cut", "epoch"):
            duration_us = round(draw.uniform(1, 1.3) * OP_TIME_US) if mishap == "cut" else 30 * stage.plan.latency_us
            count = self._cluster.count_of(quarters=draw.choice((2, 3, 4, 4)))
            cut_off(stage, process, draw.sample(self._cluster.nodes, count), duration_us)
        if mishap == "epoch":
            await self._cluster.change(amend.successor_of)
