"""Short trials on fresh keys: one call meets its rivals and a mishap, and the keys are read at once.

Under general faults, a later write or a call with an unknown outcome explains most wrong states. A duel has neither.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Sequence
from dataclasses import replace
from typing import Final

from quorumcache.core.config import amend
from quorumcache.testing.behaviours import Stale
from sim.product.plan import MISHAPS, OP_TIME_US
from sim.product.whole.action_run import Action
from sim.product.whole.aims import ACTIONS, aim_of
from sim.product.whole.failures import Failures
from sim.product.whole.program import Program
from sim.product.whole.records import LIFE_CHANCES
from sim.product.whole.users import WITHOUT_CLAIM, Users

_WRITERS: Final = ("values.set_value", "collections.count", "collections.add", "collections.write_sibling")
_DELETERS: Final = ("values.delete", "collections.delete")
#: These read before and after a duel. They keep copies, or count other replies than `get` does.
_OBSERVERS: Final = ("scopes.look", "near.near_get", "listings.list_keys")
#: These read before a duel, and write after it. So they have to notice each kind of write.
_WITNESSES: Final = ("loaders.load", "backends.get_or_set", "exact.transact")
#: Other calls may wait for a witness.
_WITNESS_S_MAX: Final = 0.3


class Duels:
    """Plays the plan's duels. Most begin with an action of the plan's aim."""

    def __init__(self, users: Users, failures: Failures) -> None:
        self._users, self._records, self._failures = users, users.records, failures
        self._stage, self._cluster = users.records.stage, users.records.cluster
        self._draw = self._stage.world.random("duels")
        self._liar = self._draw.choice(self._cluster.nodes).machine
        #: How long each action took last, so that a mishap can come at any of its steps.
        self._took_s: dict[Action, float] = {}

    async def play(self) -> None:
        """Play all duels. No other fault happens meanwhile."""
        stage, draw, plan = self._stage, self._draw, self._stage.plan
        stage.plan = replace(plan, failure_chance=0, stop_chance=0)
        mishaps = MISHAPS | ({"kill": 4} if plan.route == "agent" else {}) | ({plan.mishap: 8} if plan.mishap else {})
        for mishap in draw.choices(list(mishaps), list(mishaps.values()), k=plan.duels_count):
            stage.start_faults()
            stage.network.faulty_until_us = 0
            first, space = aim_of(plan, draw)
            if draw.random() < plan.stray_share:
                first = self._one_of(list(ACTIONS.values()))
                space = draw.choice(first.spaces)
            await self._duel(first, space, mishap)
        self._liar.behaviour = None
        stage.start_faults(0)

    def _one_of(self, actions: Sequence[Action]) -> Action:
        return self._draw.choices(actions, [each.weight for each in actions])[0]

    async def _duel(self, first: Action, space: str, mishap: str) -> None:
        users, records, stage, draw = self._users, self._records, self._stage, self._draw
        records.has_claims = first.name.startswith("backends")
        records.expiry_chance, records.long_life_chance = draw.choice(LIFE_CHANCES)
        family = records.new_family(space)
        key, own, other = draw.choice(family.keys), users.pick(), users.pick()
        left_out = WITHOUT_CLAIM if records.has_claims and space != "exact" else ()
        fitting = [x for x in ACTIONS.values() if space in x.spaces and x.weight and x.act not in left_out]
        related = [x for x in fitting if x.act.__module__ == first.act.__module__]

        def named(*names: str) -> list[Action]:
            return [each for each in fitting if each.name in names]

        async def call(
            action: Action, program: Program, limit_s: float = 0, until: asyncio.Event | None = None
        ) -> None:
            began_us = stage.world.now_us
            if program.is_ready and await users.attempt(action.act, family, key, program, limit_s, until) and not until:
                self._took_s[action] = min((stage.world.now_us - began_us) / 1e6, 2 * self._took_s.get(action, 1))

        stage.report.event(f"{first.name} meets the mishap {mishap!r} on {key.name}", "duels")
        lies = [None, *self._cluster.lies] if stage.plan.node_fault == "lying" else [None]
        lie = Stale if mishap == "lag" and draw.random() < 0.7 else draw.choice(lies)
        self._liar.behaviour = lie and lie(self._liar.key.sign)
        writers = named(*_WRITERS)
        for each in draw.choice(((), (), [writers], [writers], [[first]], [[first]], [related, writers])):
            await call(self._one_of(each or related), own if draw.random() < 0.7 else other)
        observers = [first] if first.name in _OBSERVERS else _at_most_one(draw, named(*_OBSERVERS))
        for action in observers * 2:  # A copy is in full use from its second read on.
            await call(action, other)
        is_over = asyncio.Event()
        witnesses = [stage.spawn(call(x, users.pick(), 0, is_over)) for x in _at_most_one(draw, named(*_WITNESSES))]
        await asyncio.sleep(len(witnesses) * 6 * stage.plan.latency_us / 1e6)

        kinds = ([first], related, writers, named(*_DELETERS), fitting)
        rivals = [self._one_of(each or related) for each in draw.choices(kinds, k=draw.choice((0, 1, 1, 2, 3)))]
        delay_s = draw.uniform(1e-6, self._took_s.get(first, 10 * stage.plan.latency_us / 1e6))

        async def rival(action: Action, after_s: float) -> None:
            await asyncio.sleep(after_s)
            await call(action, own if own.is_ready and draw.random() < 0.3 else users.pick())

        self._prepare(mishap, other)
        calls = [call(first, own, delay_s if mishap == "cancel" else 0), self._strike(mishap, own, first, delay_s)]
        stage.director.call_later(_WITNESS_S_MAX, is_over.set)
        await asyncio.gather(*calls, *(rival(each, draw.choice((0, delay_s, delay_s))) for each in rivals))
        is_over.set()
        await asyncio.gather(*witnesses)
        self._failures.plan_one(is_wanted=False)
        for action in observers:
            await call(action, other)
        await users.inspect(family, is_thorough=False)
        if mishap != "none" and draw.random() < 0.3:  # Its client may have kept a wrong state.
            await call(first, own)
            await users.inspect(family, is_thorough=False, only=[key])

    def _prepare(self, mishap: str, observer: Program) -> None:
        """Choose the operation that fails. Or let a correct node lag: for a while, only `observer` reaches it."""
        if mishap == "failure":
            self._failures.plan_one(is_wanted=True)
        elif mishap == "lag":
            name = self._draw.choice([x for x in self._cluster.nodes if x.machine is not self._liar]).process.name
            duration_us, near = 50 * self._stage.plan.latency_us, observer.connected.name
            self._stage.network.partition(duration_us, lambda one, other: one == name and other != near)

    async def _strike(self, mishap: str, program: Program, action: Action, delay_s: float) -> None:
        """Let the mishap befall the process that talks to the nodes for `action`."""
        await asyncio.sleep(delay_s)
        stage, draw, gateways = self._stage, self._draw, self._records.gateways
        process = gateways.running[-1].process if action.place == "outside" and gateways else program.connected
        if mishap == "kill":
            stage.kill(process if action.place == "outside" or draw.random() < 0.7 else program.process)
        elif mishap in ("delay", "cut", "epoch"):
            duration_us = round(draw.uniform(1, 1.3) * OP_TIME_US) if mishap == "cut" else 30 * stage.plan.latency_us
            names = [node.process.name for node in draw.sample(self._cluster.nodes, draw.choice((2, 3, 4, 4)))]
            stage.report.event(f"a partition separates {process.name} from {names} for {duration_us} us", "partitions")
            stage.network.partition(duration_us, lambda one, other: one == process.name and other in names)
        if mishap == "epoch":
            await self._cluster.change(amend.successor_of)


def _at_most_one(draw: random.Random, actions: Sequence[Action]) -> list[Action]:
    return draw.sample(actions, bool(actions) and draw.random() < 0.6)
