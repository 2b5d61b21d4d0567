"""State machines mix calls through all interfaces on a few keys, let time pass, and compare with the model."""

from functools import partial, reduce
from operator import or_
from pathlib import Path
from random import Random
from typing import Any

import pytest
from hypothesis import HealthCheck, Phase, seed, settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, rule, run_state_machine_as_test

from quorumcache.client.outbox.file import OutboxFile
from quorumcache.client.outbox.rounds import Round
from tests.interfaces.cluster import SharedCluster, compare, interfaces_for
from tests.interfaces.model import LONG_S, SHORT_S, Key

TTLS = (SHORT_S, LONG_S, None)
STARTS = [("load", b"7", SHORT_S), ("load", b"8", LONG_S), ("push",), ("set", b"5", SHORT_S)]
CALLS = [
    *STARTS,
    ("load", None, LONG_S),
    *(("touch", ttl) for ttl in TTLS),
    *((call,) for call in ("get", "exists", "ttl", "listed", "incr", "append", "update", "delete")),
]
TYPES = ("counter", "set_", "map_", "siblings")


class Seeded(RuleBasedStateMachine):
    """Each step makes many calls from one drawn number. A short run would otherwise repeat the simplest choices."""

    history = ""

    def draw_from(self, number: int) -> Random:
        self.history += f" {number}"
        return Random(self.history)


class PlainKeys(Seeded):
    def __init__(self, shared: SharedCluster, _directory: Path) -> None:
        super().__init__()
        self.shared = shared
        self.keys = [(space, shared.new_name(), Key()) for space in ("exact", "exact", "exact", "default")]

    @rule(number=st.integers(), waits=st.booleans())
    def call(self, number: int, waits: bool) -> None:
        draw = self.draw_from(number)
        for space, name, key in self.keys * 3:
            call = draw.choice(CALLS if key.listed() else STARTS * 6 + CALLS)
            if interfaces := interfaces_for(call[0], space):
                self.shared.run(self.shared.call(space, name, key, draw.choice(interfaces), *call))
            look = draw.choice(("get", "ttl"))
            self.shared.run(self.shared.call(space, name, key, draw.choice(interfaces_for(look, space)), look))
        if waits:
            self.shared.run(self.shared.pass_time())


class KeysWithFields(Seeded):
    """After a flush, the keys are as if the outbox's calls had been made directly, in order, at their delivery."""

    def __init__(self, shared: SharedCluster, directory: Path) -> None:
        super().__init__()
        self.shared, self.name, self.keys = shared, shared.new_name(), {kind: Key() for kind in TYPES}
        self.client = shared.run(shared.cluster.client(serializer="json"))
        self.direct = [self.client, shared.worker.namespace(serializer="json")]
        self.outbox = self.client.outbox(directory / self.name, durability="process")
        self.rival = OutboxFile(str(directory / self.name))

    def teardown(self) -> None:
        self.shared.run(self.client.close())

    @rule(number=st.integers(), is_overlapping=st.booleans())
    def call(self, number: int, is_overlapping: bool) -> None:
        draw = self.draw_from(number)
        self.shared.run(self._deliver(draw, is_overlapping))
        self.shared.run(self._compare(draw))

    async def _deliver(self, draw: Any, is_overlapping: bool) -> None:
        finish = Round.finish

        async def finish_late(round_: Round) -> None:
            """Further calls come during a round, and their delivery is late."""
            patch.undo()
            self._apply(waiting)
            waiting[:] = await self._change(self.outbox, draw, TYPES)
            await self.shared.pass_time()
            await self.shared.set_clocks(*self.keys.values())
            await finish(round_)

        with self.rival.turn() as is_held:
            assert is_held
            waiting = await self._change(self.outbox, draw, TYPES * 3)
            await self.shared.set_clocks(*self.keys.values())
            self._apply(await self._change(draw.choice(self.direct), draw, draw.sample(TYPES, 1)))
        with pytest.MonkeyPatch.context() as patch:
            if is_overlapping:
                patch.setattr(Round, "finish", finish_late)
            await self.outbox.flush()
            assert not (await self.outbox.flush()).dead_letters
        self._apply(waiting)

    async def _compare(self, draw: Any) -> None:
        for kind, key in self.keys.items():
            await self.shared.set_clocks(key)
            handle = self._handle(draw.choice(self.direct), kind, None)
            if kind == "set_":
                found = dict.fromkeys(await handle.members(), True)
            else:
                found = await (handle.items() if kind == "map_" else handle.value())
            compare(found or None, key.content() or None, kind, "value")
            compare(await handle.ttl(), key.ttl(), kind, "ttl")
            if draw.random() < 0.7:
                await handle.delete()
                key.delete()

    async def _change(self, interface: Any, draw: Any, kinds: Any) -> list[Any]:
        calls = [(kind, draw.choice("ab"), draw.randrange(3), draw.choice((SHORT_S, *TTLS))) for kind in kinds]
        for kind, name, number, ttl in calls:
            handle = self._handle(interface, kind, ttl)
            if kind == "counter":
                await handle.add(number + 1)
            elif kind == "siblings":
                await handle.write(1 << number)
            elif number:
                await (handle.add(name) if kind == "set_" else handle.set(name, number))
            else:
                await handle.remove(name)
        return calls

    def _apply(self, calls: list[Any]) -> None:
        for call in calls:
            self.keys[call[0]].change_field(*call)

    def _handle(self, interface: Any, kind: str, ttl: int | None) -> Any:
        return getattr(interface, kind)(
            self.name, ttl=ttl, **{"merge": partial(reduce, or_)} if kind == "siblings" else {}
        )


@pytest.mark.parametrize("machine", [PlainKeys, KeysWithFields])
@pytest.mark.parametrize("count", [3, pytest.param(30, marks=pytest.mark.slow)])
def test_a_call_means_the_same_through_each_interface(
    shared: SharedCluster, tmp_path: Path, machine: Any, count: int
) -> None:
    limits = settings(
        max_examples=count, stateful_step_count=5, phases=[Phase.generate], suppress_health_check=list(HealthCheck)
    )
    run_state_machine_as_test(seed(count)(lambda: machine(shared, tmp_path)), settings=limits)
