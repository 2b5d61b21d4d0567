"""Runs a program once, with given faults, and says how it ended."""

import asyncio
import re
import traceback
import warnings
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from typing import Any, Final

from quorumcache.driver.exact.locks import Lock
from quorumcache.testing.local import STARTED
from sim.base.patches import Patches
from sim.programs.blocking import SimulatedRedirect, simulate_blocking_clients
from sim.programs.faults import ClientCall, Period, PlannedFault, aimed_at
from sim.programs.injector import INJECTOR, Injector
from sim.programs.loop import ProgramLoop
from sim.programs.places import own_lines, place_of
from sim.programs.processes import result_of
from sim.programs.simulation import Simulation
from sim.programs.standard_library import following
from sim.protocol.engine.effects import Doubt, NodeLie, no_effect
from sim.protocol.settings import BadSetting, SimConfig

#: The limits of a run are checked after this much virtual time.
_STRIDE_US: Final = 20_000
_HEADLINE_CHARS_MAX: Final = 300


@dataclass
class Ending:
    """The end of one run. The program has returned `value`, has raised `error`, or still `waits` at these places."""

    calls: list[ClientCall]
    faults: dict[PlannedFault, str]
    #: An advice for each planned fault whose client did not exist, or could not be killed.
    missed: list[str]
    periods: list[Period]
    #: As in `Injector`.
    injected: list[str]
    injected_lies: set[NodeLie]
    lasted_s: float
    value: Any = None
    error: BaseException | None = None
    waits: str = ""
    #: The reasons why a part of the program has not been tested.
    doubts: list[Doubt] = field(default_factory=list)

    @property
    def text(self) -> str:
        """The places where the program waits, and its error with the user's own lines."""
        parts = [self.waits]
        if self.error is not None:
            told = traceback.TracebackException.from_exception(self.error)
            told.stack = own_lines(traceback.walk_tb(self.error.__traceback__)) or told.stack
            parts.append("".join(told.format()))
        return "\n\n".join(part.rstrip() for part in parts if part)

    @property
    def headline(self) -> str:
        """The failure in one line without paths or addresses, or an empty string."""
        error = self._first_error
        text = self.waits if error is None else f"{type(error).__name__}: {error}".removesuffix(": ")
        return re.sub(r" at 0x\w+", "", text.partition("\n")[0])[:_HEADLINE_CHARS_MAX]

    @property
    def _first_error(self) -> BaseException | None:
        error = self.error
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        return error

    @property
    def failure(self) -> object:
        """Something that is equal for runs that fail in the same way, and false if the run has passed."""
        if (error := self._first_error) is None:
            return bool(self.waits)
        return type(error), [(at.filename, at.lineno) for at in own_lines(traceback.walk_tb(error.__traceback__))][-1:]


@dataclass(frozen=True)
class Trial:
    """The description that all runs of a program share."""

    config: SimConfig
    #: If the settings have no distances, the seed draws one, also for an experiment.
    draws_distance: bool = False

    @property
    def aims(self) -> bool:
        """Whether a seed aims faults at the calls of a first run."""
        return self.config.timeline is None and self.config.fault_count > 0 and not self.config.own_faults

    def faults_after(self, first: Ending, seed: int) -> list[PlannedFault]:
        """Return the faults that `seed` aims at the calls of its `first` run.

        A run that has failed needs none. A program that injects faults has only these.
        """
        return [] if first.failure or first.injected else aimed_at(first.calls, seed, self.config)

    def doubts_about(self, ending: Ending) -> list[Doubt]:
        """Return why a run has not tested all that it should. Raises BadSetting if a fault has hit nobody."""
        if ending.missed and not (ending.failure or self.aims):
            raise BadSetting(ending.missed[0])
        doubts = list(ending.doubts)
        story = self.config.story
        if story and story.heals_unasked and ending.lasted_s > (end_s := story.end_us / 1e6):
            advice = f'Add "never heal" to keep them, or "at {end_s:g} s heal" if you mean that'
            text = f"the timeline has no end, so its faults heal at {end_s:g} s, while the program still runs"
            doubts.append(Doubt(f"{text}. {advice}"))
        if self.aims and self.config.faults and ending.injected:
            doubts.append(no_effect("faults", "the program injects its own faults"))
        if doubts or ending.failure or ending.faults or (self.aims and ending.injected):
            return doubts
        if self.aims and not ending.calls:
            return [Doubt("the program has made no call outside sim.calm(), so no fault has tested it")]
        if self.config.own_faults:
            text = "the program has met no fault of your functions outside sim.calm()"
            return [Doubt(text, fits_some_runs=True)]
        if story and (story.links or any(event.verb != "heal" for event in story.events)):
            return [Doubt("the program has ended before its first fault. Let it run longer, or move the faults")]
        return []

    def run(
        self,
        seed: int,
        faults: Sequence[PlannedFault],
        show: Callable[[str], None] | None = None,
        listen: Callable[[Simulation, Patches], None] = lambda simulation, patches: None,
    ) -> Ending:
        """Run the program, with the patches of `listen` until it has ended. Raises BadSetting."""
        if STARTED:
            warnings.warn(
                "a LocalCluster still runs. A simulated program replaces the clock and the network of this whole "
                "process, so real calls may fail meanwhile: close the cluster first",
                stacklevel=1,
            )
        simulation = Simulation(seed, self.config, draws_distance=self.draws_distance)
        listening = Patches()
        injector = Injector(simulation, faults, show)
        accept = Lock._accept

        def accept_and_note(lock: Lock, *given: Any) -> bool:
            if is_taken := accept(lock, *given):
                injector.note_lock(lock)
            return is_taken

        redirect = SimulatedRedirect(simulation)
        redirect.pause_outboxes()  # This waits for real threads.
        with ExitStack() as afterwards, following(simulation.loop), simulation.running() as patches:
            patches.set(Lock, "_accept", accept_and_note)
            simulate_blocking_clients(patches, simulation)
            afterwards.callback(redirect.begin().end)
            redirect.separate_processes(patches)
            try:
                listen(simulation, listening)
                simulation.start()
                return self._play(simulation, injector)
            finally:
                listening.undo()
                simulation.end()

    async def _main(self, simulation: Simulation, injector: Injector) -> object:
        INJECTOR.set(injector)
        assert self.config.program is not None
        return await result_of(self.config.program, simulation.cluster)

    def _play(self, simulation: Simulation, injector: Injector) -> Ending:
        world = simulation.world
        loop = simulation.loop
        limit = ""
        main = loop.create_task(self._main(simulation, injector))
        main.add_done_callback(lambda _: setattr(world, "stopped", True))
        while not (main.done() or simulation.errors or loop.refusal or limit):
            world.run_until(world.next_us + _STRIDE_US)
            if loop.time() > self.config.time_s_max:
                limit = f"time_s_max={self.config.time_s_max:g}"
            elif world.event_count > self.config.events_max or world.stuck:
                limit = f"events_max={self.config.events_max:.0f}"
        if loop.refusal:
            raise loop.refusal
        ending = Ending(
            list(injector.calls),
            dict(injector.begun),
            _missed(injector, simulation),
            injector.periods,
            injector.injected,
            injector.injected_lies,
            loop.time(),
        )
        if main.done():
            try:
                ending.value = main.result()
            except BaseException as error:  # noqa: BLE001 - `pytest.fail` and a cancellation are failures too
                ending.error = error
        elif limit:
            ending.waits = f"The program has not ended within {limit}, after {loop.time():,.0f} s.\n{_waits_in(loop)}"
        unseen = (task.exception() for task in loop.tasks if task.done() and task._log_traceback)
        ending.error = ending.error or next(iter(simulation.errors), None) or next(unseen, None)
        if not ending.failure:
            ending.doubts = [*loop.doubts, *_unread_errors(loop)]
        return ending


def _unread_errors(loop: ProgramLoop) -> list[Doubt]:
    pools = (pool for (_, life), pool in loop.pools.items() if not (life and life.is_dead))
    names = (type(error).__name__ for pool in pools for error in pool.unread_errors)
    advice = "Ask each future for its result, as list(pool.map(...)) does"
    return [Doubt(f"a job in a thread pool has raised {name}, and nobody has read that. {advice}") for name in names]


def _missed(injector: Injector, simulation: Simulation) -> list[str]:
    strangers = [name for fault in injector.begun for name in fault.clients if name not in simulation.lives]
    named = {name for fault in injector.begun if fault.link for name in fault.link.names}
    writers = set(filter(simulation.config.link_ends.has_only_links, named))
    absent = writers - simulation.network.links.writers
    return [
        *(f"the timeline names the writer {name}, but no client connects with that key" for name in sorted(absent)),
        *(
            f"the timeline kills {x.target} at {x.when} s, but no sim.process has connected it by then"
            for x in injector.missed
        ),
        *(
            f"the timeline names {name}, which never connects. Clients count from 1, in the order of connecting"
            for name in strangers
        ),
    ]


def _waits_in(loop: ProgramLoop) -> str:
    places = Counter(("task" if isinstance(each, asyncio.Task) else "thread", place_of(each)) for each in loop.living)
    return "".join(
        f"{f'A {kind} waits' if count == 1 else f'{count} {kind}s wait'} at:\n{place}"
        for (kind, place), count in sorted(places.items())
        if place
    )
