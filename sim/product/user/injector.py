"""Follows the calls of a program's clients, and begins and heals the planned faults."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from contextvars import ContextVar
from typing import Any, Final

from quorumcache.core import messages as m
from quorumcache.driver.exact.locks import Lock
from quorumcache.driver.runtime.engine import Engine, Token
from quorumcache.net.liveness import RETRY_S_MAX
from sim.product.plan import step_of
from sim.product.user.faults import CALL_BEGINS, CALL_ENDS, ClientCall, PlannedFault
from sim.product.user.loop import RUNNING_CLIENT
from sim.product.user.places import calling_lines
from sim.product.user.simulation import Simulation
from sim.world.clock import START_US

#: The injector of the running program.
INJECTOR: Final[ContextVar[Injector | None]] = ContextVar("injector", default=None)
#: After a fault, clients have connected again within this time.
_RECONNECT_S: Final = RETRY_S_MAX + 1


@asynccontextmanager
async def calm() -> AsyncIterator[None]:
    """Wait until all faults have healed, and let the seed begin no fault inside the block.

        async with sim.calm():
            assert await cache.get("sold") == 2

    Use it for a program's preparations and last assertions. A timeline goes on. Outside `check`, it does nothing.
    """
    if (injector := INJECTOR.get()) is None:
        yield
        return
    injector.calm_count += 1
    try:
        while (left_s := injector.healed_s - asyncio.get_running_loop().time()) > 0:  # noqa: ASYNC110
            await asyncio.sleep(left_s)
        yield
    finally:
        injector.calm_count -= 1


class Injector:
    """The faults of one run. `show` gets a line for each call and fault."""

    def __init__(
        self, simulation: Simulation, faults: Sequence[PlannedFault], show: Callable[[str], None] | None
    ) -> None:
        #: The calls outside `calm`.
        self.calls: list[ClientCall] = []
        #: The faults that began, each with its description.
        self.begun: dict[PlannedFault, str] = {}
        self.calm_count = 0
        self.healed_s = 0.0
        self._simulation, self._show = simulation, show
        self._callers: dict[str, _Callers] = {}
        self._waiting: defaultdict[object, list[PlannedFault]] = defaultdict(list)
        #: The present fault of each kind at each node or client.
        self._active: dict[tuple[str, str], PlannedFault] = {}
        simulation.on_client, simulation.on_request = self._on_client, self._on_request
        for fault in faults:
            if isinstance(fault.when, tuple):
                self._waiting[fault.when].append(fault)
            else:  # Both are queued now, so that a fault ends before the next one of the same time begins.
                simulation.world.at(START_US + round(fault.when * 1e6), self._begin, fault, "")
                simulation.world.at(START_US + round((fault.when + fault.duration_s) * 1e6), self._heal, fault)

    def note_lock(self, lock: Lock) -> None:
        """Note that a client has taken a lock with its last call, so that pauses can outlast the lock."""
        callers = lock._operations.engine.callers
        assert isinstance(callers, _Callers)
        callers.locks.append(lock)
        callers.last.lock_s = max(callers.last.lock_s, lock._ttl)

    def _on_client(self, name: str, engine: Engine) -> None:
        engine.callers = self._callers[name] = _Callers(name, self._reach)

    def _on_request(self, client: str, request: m.Request) -> None:
        if client in self._callers and (step := step_of(type(request))):
            for call in self._callers[client].open_calls(lacking=step):
                call.steps.append(step)
                self._reach(call, step)

    def _reach(self, call: ClientCall, moment: str) -> None:
        self._simulation.idleness.release()
        text = (
            f"{call} {moment}" if moment in (CALL_BEGINS, CALL_ENDS) else f"a node gets the {moment} request of {call}"
        )
        self._tell(text)
        if self.calm_count:
            return
        if moment == CALL_BEGINS:
            self.calls.append(call)
        world = self._simulation.world
        for fault in self._waiting.pop((call.client, call.number, moment), ()):
            if fault.target == call.client:
                self._begin(fault, f", when {text}")
            else:  # A node must not fail in the middle of its own callback.
                world.at(world.now_us, self._begin, fault, f", when {text}")
            world.at(world.now_us + round(fault.duration_s * 1e6), self._heal, fault)

    def _begin(self, fault: PlannedFault, occasion: str) -> None:
        if self._active.setdefault(_place_of(fault), fault) is not fault:
            return
        simulation, target = self._simulation, fault.target
        simulation.idleness.end()
        self.begun[fault] = f"at {simulation.loop.time():.3f} s: {fault}{occasion}"
        self.healed_s = max(self.healed_s, simulation.loop.time() + fault.duration_s + _RECONNECT_S)
        self._tell(f"FAULT: {fault}")
        if fault.kind in ("cut", "lose"):
            simulation.network.cut_off.add(target)
        elif fault.kind == "lie":
            simulation.let_lie(target, fault.lie)
        elif fault.kind != "pause":
            simulation.nodes[target].process.kill()
        elif target in simulation.nodes:
            simulation.nodes[target].process.pause(max(0, round(fault.duration_s * 1e6) - 1))
        else:
            simulation.loop.paused[target] = []

    def _heal(self, fault: PlannedFault, _unused: None) -> None:
        if self._active.get(_place_of(fault)) is not fault:
            return
        del self._active[_place_of(fault)]
        simulation, target = self._simulation, fault.target
        simulation.idleness.end()
        self._tell(f"HEALED: {fault}")
        if fault.kind in ("cut", "lose"):
            simulation.network.mend(target, loses=fault.kind == "lose")
        elif fault.kind == "lie":
            simulation.let_lie(target, "honest")
        elif fault.kind == "pause":
            simulation.loop.resume(target)
        else:
            if fault.kind == "wipe":
                simulation.nodes[target].machine.wipe()
            simulation.start(target)

    def _tell(self, text: str) -> None:
        if self._show is not None:
            self._show(f"{self._simulation.loop.time():11.6f} {text}")


def _place_of(fault: PlannedFault) -> tuple[str, str]:
    """Return the same pair for faults that cannot overlap."""
    return fault.target, {"lose": "cut", "wipe": "pause", "kill": "pause"}.get(fault.kind, fault.kind)


class _Callers(dict[Token, Any]):
    """Stands in for `Engine.callers`, which each operation enters when it begins, and leaves when it ends."""

    def __init__(self, client: str, reach: Callable[[ClientCall, str], None]) -> None:
        self.locks: list[Lock] = []
        self.last = ClientCall(client, 0, ())
        self._reach = reach

    def open_calls(self, lacking: str) -> list[ClientCall]:
        """Return the calls under way that have not reached the step `lacking`."""
        return [call for token, call in self.items() if not token.done() and lacking not in call.steps]

    def __setitem__(self, token: Token, _nothing: None) -> None:
        RUNNING_CLIENT.set(self.last.client)
        self.locks = [lock for lock in self.locks if lock._hold.is_taken]
        lock_s = max((lock._ttl for lock in self.locks), default=0)
        self.last = ClientCall(self.last.client, self.last.number + 1, calling_lines(), lock_s)
        super().__setitem__(token, self.last)
        self._reach(self.last, CALL_BEGINS)

    def pop(self, token: Token, _default: object = None, /) -> None:
        if (call := super().pop(token, None)) is not None:
            self._reach(call, CALL_ENDS)
