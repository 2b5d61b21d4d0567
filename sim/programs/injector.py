"""Follows the calls of a program's clients, and begins and heals faults: planned ones, and those of `inject`."""

import asyncio
from collections import defaultdict
from collections.abc import Callable, Sequence
from contextvars import Context, ContextVar
from typing import Any, Final

from quorumcache.core import messages as m
from quorumcache.driver.exact.locks import Lock
from quorumcache.driver.namespace.operations import operations_of
from quorumcache.driver.runtime.engine import Engine
from quorumcache.driver.runtime.tokens import Token
from quorumcache.net.dialing.liveness import RETRY_S_MAX
from quorumcache.testing.local_clients import RECONNECT_S_MAX
from quorumcache.testing.timeline import Event, LinkEvent, LinkFault, Span, is_healing, parse_faults
from sim.base.clock import START_US
from sim.machines.stops import step_of
from sim.machines.threads import running_worker
from sim.programs.faults import CALL_BEGINS, CALL_ENDS, ClientCall, Period, PlannedFault, endless_fault
from sim.programs.loop import RUNNING_CLIENT, RUNNING_LIFE, Life
from sim.programs.places import calling_lines
from sim.programs.simulation import Simulation
from sim.protocol.engine.effects import NodeLie

#: The injector of the running program.
INJECTOR: Final[ContextVar[Injector | None]] = ContextVar("injector", default=None)
#: After a fault, clients have connected again within this time.
_RECONNECT_S: Final = RETRY_S_MAX + 1
_LOOK_EVERY_S: Final = 0.02


def calm() -> Calm:
    """Wait until all faults have healed, and let the seed begin no fault inside the block.

        async with sim.calm():
            assert await cache.get("sold") == 2

    Blocking code writes `with sim.calm():`. Use it for a program's preparations and last assertions. A timeline goes
    on, and faults that never heal stay. Outside `check`, it does nothing.
    """
    return Calm()


class Calm:
    """The block of `calm`."""

    def __enter__(self) -> None:
        if (injector := self._enter()) is not None:
            worker = injector._simulation.loop.calling_worker()
            while injector.unhealed_s > 0:
                worker.sleep(injector.unhealed_s)

    def __exit__(self, *_error: object) -> None:
        if (injector := INJECTOR.get()) is not None:
            del injector.calm_blocks[self]

    async def __aenter__(self) -> None:
        if (injector := self._enter()) is not None:
            try:
                while injector.unhealed_s > 0:  # noqa: ASYNC110
                    await asyncio.sleep(injector.unhealed_s)
            except BaseException:
                self.__exit__()
                raise

    async def __aexit__(self, *_error: object) -> None:
        self.__exit__()

    def _enter(self) -> Injector | None:
        if (injector := INJECTOR.get()) is not None:
            injector.calm_blocks[self] = RUNNING_LIFE.get()
        return injector


class Injector:
    """The faults of one run. `show` gets a line for each call and fault."""

    def __init__(
        self, simulation: Simulation, faults: Sequence[PlannedFault], show: Callable[[str], None] | None
    ) -> None:
        #: The calls outside `calm`.
        self.calls: list[ClientCall] = []
        #: The planned faults that began, each with its description.
        self.begun: dict[PlannedFault, str] = {}
        #: The times of all faults that began, planned or not.
        self.periods: list[Period] = []
        #: A description of each call of `inject`, and each node with each lie that such a call has given it.
        self.injected: list[str] = []
        self.injected_lies: set[NodeLie] = set()
        #: The open blocks of `calm`, each with its process.
        self.calm_blocks: dict[Calm, Life | None] = {}
        #: The faults of a timeline that found no client to kill.
        self.missed: list[PlannedFault] = []
        self._healed_s = 0.0
        self._simulation = simulation
        self._show = show
        self._callers: dict[str, _Callers] = {}
        self._waiting: defaultdict[object, list[PlannedFault]] = defaultdict(list)
        #: The present fault of each kind at each node or client.
        self._active: dict[tuple[str, str], Period] = {}
        simulation.cluster._inject = self.inject
        simulation.on_client = self._on_client
        simulation.on_request = self._on_request
        for fault in faults:
            if isinstance(fault.when, tuple):
                self._waiting[fault.when].append(fault)
            else:  # Both are queued now, so that a fault ends before the next one of the same time begins.
                simulation.world.at(START_US + round(fault.when * 1e6), self._begin, fault, "")
                simulation.world.at(START_US + round((fault.when + fault.duration_s) * 1e6), self._heal, fault)

    @property
    def unhealed_s(self) -> float:
        """The time until all faults that have begun are over."""
        return self._healed_s - self._simulation.loop.time()

    @property
    def _is_calm(self) -> bool:
        return any(not (life and life.is_dead) for life in self.calm_blocks.values())

    @property
    def lasting(self) -> list[PlannedFault]:
        """The faults that have begun and not ended."""
        return [period.fault for period in self._active.values()]

    def inject(self, faults: str) -> None:
        """Do `SimulatedCluster.inject`."""
        events = self.events_of(faults)
        self.injected.append(f"at {self._simulation.loop.time():.3f} s: {faults}")
        has_healed = False
        for event in events:
            heals = is_healing(event)
            if has_healed and not heals:
                self._let_reconnect()
            Context().run(self.carry_out, event)  # A node that starts must not belong to the caller's client.
            has_healed = heals
        if has_healed:
            self._let_reconnect()

    def events_of(self, faults: str) -> list[Event | LinkEvent]:
        """Return the events of the sentences that `inject` takes. Raises Misuse."""
        simulation = self._simulation
        config = simulation.config
        ends = config.link_ends._replace(clients=range(1, len(simulation.lives) + 1), are_real=True)
        of_nodes = [
            Span(0, fault.kind.replace("lose", "cut"), simulation.address_of(fault.target), fault.lie)
            for fault in self.lasting
            if fault.link is None and fault.target in simulation.nodes
        ]
        events = parse_faults(faults, ends, config.known_lies, of_nodes, simulation.network.links.faults)
        for event in events:
            if isinstance(event, LinkEvent):
                config.links().begin(event.fault)  # This refuses an edge that the graph lacks.
        return events

    def carry_out(self, event: Event | LinkEvent) -> None:
        """Let an event happen now."""
        if isinstance(event, LinkEvent):
            self.change_link(event.fault, begins=event.begins)
            return
        for number in event.nodes:
            if event.verb == "heal":
                self.end(f"n{number}")
            else:
                self.begin(f"n{number}", event.verb, event.lie)
            if event.lie:
                self.injected_lies.add((number, event.lie))

    def begin(self, node: str, kind: str, lie: str = "") -> None:
        """Give a node a fault until `end`. A lie replaces the previous one."""
        if lie:
            self.end(node, "lie")
        self._start(endless_fault(kind, node, lie))

    def end(self, node: str, *kinds: str) -> None:
        """End all faults of a node, or those of some `kinds`."""
        for fault in self.lasting:
            if fault.link is None and fault.target == node and (fault.kind in kinds or not kinds):
                self._heal(fault, None)

    def change_link(self, link: LinkFault, *, begins: bool, loses: bool = False) -> None:
        """Begin or end a fault of the network. If its end `loses` the waiting messages, their connections break."""
        if begins:
            self._start(endless_fault(link.kind, link.target, link=link))
            return
        if loses:
            self._simulation.network.release(lambda ends: True)
        for fault in self.lasting:
            if fault.link == link:
                self._heal(fault, None)

    def note_lock(self, lock: Lock) -> None:
        """Note that a client has taken a lock with its last call, so that pauses can outlast the lock."""
        if isinstance(callers := operations_of(lock).engine.callers, _Callers):  # Not after a kill.
            callers.locks.append(lock)
            callers.last.lock_s = max(callers.last.lock_s, lock._ttl)

    def _let_reconnect(self) -> None:
        end_s = self._simulation.loop.time() + RECONNECT_S_MAX
        while (thread := running_worker()) and self._simulation.has_lost_client:
            if self._simulation.loop.time() >= end_s:  # Too many nodes are still down.
                return
            thread.sleep(_LOOK_EVERY_S)

    def _on_client(self, name: str, engine: Engine) -> None:
        last = self._callers[name].last if name in self._callers else ClientCall(name, 0, ())
        engine.callers = self._callers[name] = _Callers(last, self._simulation.lives[name], self._reach)
        engine.window._queue._open_count = engine.callers.__len__  # The window tells overload by their number.

    def _on_request(self, client: str, request: m.Request) -> None:
        if client in self._callers and (step := step_of(type(request))):
            for call in self._callers[client].open_calls(lacking=step):
                call.steps.append(step)
                self._reach(call, step)

    def _reach(self, call: ClientCall, moment: str) -> None:
        self._simulation.idleness.release()
        if moment == CALL_BEGINS and RUNNING_LIFE.get() not in (None, self._simulation.lives[call.client]):
            self._simulation.loop.reject(f"a sim.process has to make its own clients, but it makes {call}")
        text = (
            f"{call} {moment}" if moment in (CALL_BEGINS, CALL_ENDS) else f"a node gets the {moment} request of {call}"
        )
        self._tell(text)
        if self._simulation.loop.is_over or self._is_calm:
            return
        if moment == CALL_BEGINS:
            self.calls.append(call)
        world = self._simulation.world
        for fault in self._waiting.pop((call.client, call.number, moment), ()):
            if fault.target == call.client and fault.kind != "die":
                self._begin(fault, f", when {text}")
            else:  # A node or process must not fail in the middle of its own callback.
                world.at(world.now_us, self._begin, fault, f", when {text}")
            world.at(world.now_us + round(fault.duration_s * 1e6), self._heal, fault)

    def _begin(self, fault: PlannedFault, occasion: str) -> None:
        if fault.heeds_calm and self._is_calm:
            return
        simulation = self._simulation
        life = simulation.lives.get(fault.target)
        if fault.kind == "die" and life is None:
            self.missed.append(fault)
        if fault.kind == "die" and (life is None or life.is_dead):
            return
        if _place_of(fault) not in self._active:
            self.begun[fault] = f"at {simulation.loop.time():.3f} s: {fault}{occasion}"
            self._start(fault)

    def _start(self, fault: PlannedFault) -> None:
        simulation = self._simulation
        target = fault.target
        simulation.idleness.end()
        start_us = simulation.world.now_us - START_US
        self._active[_place_of(fault)] = period = Period(fault, start_us, round(start_us + fault.duration_s * 1e6))
        self.periods.append(period)
        if not fault.is_endless:
            self._healed_s = max(self._healed_s, simulation.loop.time() + fault.duration_s + _RECONNECT_S)
        self._tell(f"FAULT: {fault}")
        if fault.link is not None:
            simulation.network.links.begin(fault.link)
        elif fault.kind == "shift":
            simulation.shift(target, fault.shift_us)
        elif fault.kind in ("cut", "lose"):
            simulation.network.cut_off.add(target)
        elif fault.kind == "lie":
            simulation.let_lie(target, fault.lie)
        elif fault.kind == "die":
            life = simulation.lives[target]
            assert life is not None
            simulation.loop.end_life(life)
        elif fault.kind != "pause":
            simulation.nodes[target].process.kill()
        elif target in simulation.nodes:
            simulation.nodes[target].process.pause(max(0, round(fault.duration_s * 1e6) - 1))
        else:
            simulation.loop.paused[target] = []

    def _heal(self, fault: PlannedFault, _unused: None) -> None:
        period = self._active.get(_place_of(fault))
        if period is None or period.fault is not fault:
            return
        del self._active[_place_of(fault)]
        simulation = self._simulation
        period.end_us = min(period.end_us, simulation.world.now_us - START_US)
        target = fault.target
        simulation.idleness.end()
        self._tell(f"HEALED: {fault}")
        if fault.link is not None:
            simulation.network.links.end(fault.link)
            simulation.network.release()
        elif fault.kind == "shift":
            simulation.shift(target, 0)
        elif fault.kind in ("cut", "lose"):
            simulation.network.mend(target, loses=fault.kind == "lose")
        elif fault.kind == "lie":
            simulation.let_lie(target, "honest")
        elif fault.kind == "die":
            life = simulation.lives[target]
            assert life is not None
            life.restart.set_result(None)
        elif target not in simulation.nodes:
            simulation.loop.resume(target)
        elif fault.kind == "pause":
            simulation.nodes[target].process.end_pause()
        else:
            if fault.kind == "wipe":
                simulation.nodes[target].machine.wipe()
            simulation.start(target)

    def _tell(self, text: str) -> None:
        if self._show is not None:
            self._show(f"{self._simulation.loop.time():11.6f} {text}")


def _place_of(fault: PlannedFault) -> tuple[str, str]:
    """Return the same pair for faults that cannot overlap."""
    if fault.link is not None:
        return fault.target, str(id(fault))
    return fault.target, {"lose": "cut", "wipe": "pause", "kill": "pause"}.get(fault.kind, fault.kind)


class _Callers(dict[Token, Any]):
    """Stands in for `Engine.callers`, which each operation enters when it begins, and leaves when it ends."""

    def __init__(self, last: ClientCall, life: Life | None, reach: Callable[[ClientCall, str], None]) -> None:
        self.locks: list[Lock] = []
        self.last = last
        self._is_mortal = life is not None
        self._reach = reach

    def open_calls(self, lacking: str) -> list[ClientCall]:
        """Return the calls under way that have not reached the step `lacking`."""
        return [call for token, call in self.items() if not token.done() and lacking not in call.steps]

    def __setitem__(self, token: Token, _nothing: None) -> None:
        RUNNING_CLIENT.set(self.last.client)
        self.locks = [lock for lock in self.locks if lock._hold.is_taken]
        lock_s = max((lock._ttl for lock in self.locks), default=0)
        self.last = ClientCall(self.last.client, self.last.number + 1, calling_lines(), lock_s, self._is_mortal)
        super().__setitem__(token, self.last)
        self._reach(self.last, CALL_BEGINS)

    def pop(self, token: Token, _default: object = None, /) -> None:
        if (call := super().pop(token, None)) is not None:
            self._reach(call, CALL_ENDS)
