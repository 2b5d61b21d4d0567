"""Runs one seed and returns everything that happened, as plain lists. Tables and plots are made from these."""

import threading
import time
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field

import networkx as nx

from quorumcache.core.config import Configuration
from quorumcache.core.model import TIME_US_MAX
from quorumcache.testing.history import Verdict
from quorumcache.testing.timeline import LinkSpan, Span
from sim.base.record import Access, CallLog, Op, Violation
from sim.base.traffic import Traffic
from sim.protocol.adversary.liar import Liar
from sim.protocol.checkers import ALL, SEEN_BY_CLIENTS, Checker
from sim.protocol.engine.effects import Doubt
from sim.protocol.engine.majority import MAJORITY_CHECKERS
from sim.protocol.engine.own_parts import plan_for
from sim.protocol.engine.plan import Plan, liars_in
from sim.protocol.mutants import applied
from sim.protocol.runner import Engine
from sim.protocol.settings import BadSetting, SimConfig
from sim.protocol.variants import varied

# Runs of one process take turns, because mutants and some features patch the core for the whole process.
ONE_RUN = threading.RLock()


@dataclass(frozen=True)
class Run:
    """The result of a run. Times are true microseconds.

    - `messages`: rows of `record.MESSAGE_COLUMNS`. Kinds are indices into `record.KINDS`. Processes are numbers: nodes
      first, then clients, then Byzantine writers.
    - `faults`: rows of `record.FAULT_COLUMNS`.
    - `states`: rows of (time, node, state).
    - `ops`: the operations in the order of their ids. A long run drops old ones, but `op_count` counts them all.
    """

    config: SimConfig
    seed: int
    plan: Plan
    #: The configuration of the first epoch.
    configuration: Configuration
    ops: list[Op]
    op_count: int
    messages: list[tuple[int, int, int, int, int, int]]
    faults: list[tuple[int, str, int, str]]
    states: list[tuple[int, int, str]]
    violations: list[Violation]
    graph: nx.DiGraph
    digest: str
    message_count: int
    event_count: int
    undecided: int
    start_us: int
    #: When all faults ended.
    healed_us: int
    end_us: int
    wall_s: float
    #: The checkers that judged the run. Use the same ones to repeat it, because a run stops at the first violation that
    #: its checkers find.
    checkers: tuple[type[Checker], ...] = ALL
    #: For each checker that applies to the run, why it gave no verdict, or an empty string if it gave one.
    excuses: dict[str, str] = field(default_factory=dict)
    #: The faults of the timeline, and the user's own ones. Their times count from `start_us`.
    spans: list[Span | LinkSpan] = field(default_factory=list)
    #: Transactions, and the other operations on their keys. `expiries_us` has the expiry times of their values.
    accesses: list[Access] = field(default_factory=list)
    expiries_us: dict[bytes, int] = field(default_factory=dict)
    #: The public keys of the Byzantine writers.
    evil_writers: frozenset[bytes] = frozenset()
    #: From this time on, lost memory or a revocation may have cost an exact entry. None if that never happened.
    exact_loss_us: int | None = None
    #: The result of the program, if the run has one.
    value: object = None
    #: The failure of the program in one line, or an empty string.
    error: str = ""
    #: With `costs`: how often each node and client has paid each of them.
    work: dict[str, Counter[str]] = field(default_factory=dict)
    #: All calls of the workload, also those that `ops` has dropped.
    calls: CallLog = field(default_factory=CallLog)
    #: The messages, bytes and signatures, if they were measured.
    traffic: Traffic | None = None
    #: By the position in `faults`: when that fault was to end.
    fault_ends_us: dict[int, int] = field(default_factory=dict)
    #: The name of each writer, by its public key.
    writer_names: dict[bytes, str] = field(default_factory=dict)
    #: The public keys of the writers that attack. Their writes are in no row of `ops`.
    attacker_keys: frozenset[bytes] = frozenset()
    #: By the number of a program's client: the name of its writer.
    callers: dict[int, str] = field(default_factory=dict)
    #: The verdict on the calls of the program, if the run has one.
    verdict: Verdict | None = None
    #: Each node with each lie that it has told.
    told: frozenset[tuple[int, str]] = frozenset()
    #: Each node with each lie that the program has given it by `inject`.
    injected_lies: frozenset[tuple[int, str]] = frozenset()
    #: The reasons why the run of a program has not tested all that it should.
    doubts: tuple[Doubt, ...] = ()
    #: The mean round trip that the seed has chosen for a program without distances.
    chosen_round_trip_ms: float | None = None

    @property
    def findings(self) -> str:
        """The wrong and unexplained results of a program in a few words, or an empty string."""
        return "" if self.verdict is None else self.verdict.findings

    @property
    def network(self) -> str:
        """The network in a few words."""
        config = self.config
        if config.round_trip_ms is not None:
            return f"round trips of {config.round_trip_ms:g} ms"
        if config.latencies is not None:
            return "a table of latencies"
        return self.plan.topology if isinstance(config.topology, str | None) else "a graph"

    @property
    def fault_count(self) -> int:
        """The number of faults. `faults` has the start and the end of each of `spans`."""
        return len(self.spans) + sum(kind != "stage" for _, kind, _, _ in self.faults)

    def address_of(self, client: int) -> int:
        """Return the number of a client among all processes. The clients of a program count from 1."""
        return self.config.nodes + self.plan.spares + client - (self.config.program is not None)

    def op(self, number: int) -> Op:
        """Return the operation with this id. Raises BadSetting if there is none, or if the run has dropped it."""
        at = bisect_left(self.ops, number, key=lambda op: op.id)
        if at < len(self.ops) and self.ops[at].id == number:
            return self.ops[at]
        if 0 <= number < self.op_count:
            raise BadSetting(
                f"operation {number} was dropped: this run kept only {len(self.ops)} of {self.op_count} operations. "
                "Set operations_kept to a higher number"
            )
        raise BadSetting(f"there is no operation {number}: this run has 0 to {self.op_count - 1}")


def run(
    config: SimConfig,
    seed: int,
    *,
    plan: Plan | None = None,
    checkers: tuple[type[Checker], ...] | None = None,
    prepare: Callable[[Engine], None] | None = None,
) -> Run:
    """Run one seed. `plan` replaces the plan that the seed gives. `prepare` gets the engine before it runs.

    `checkers` judge the run. The default is `config.checkers`, or else all checkers. With more than f Byzantine nodes,
    or with a changed protocol, these are only the checkers whose violations clients can see.
    """
    began = time.perf_counter()
    plan = plan or plan_for(config, seed)
    checkers = config.checkers if checkers is None else checkers
    if checkers is None and config.majority:
        checkers = MAJORITY_CHECKERS
    if checkers is None:
        is_beyond_f = config.beyond_f and len(liars_in(plan)) > config.f
        checkers = SEEN_BY_CLIENTS if is_beyond_f or config.is_varied else ALL
    with engine_for(config, seed, plan, checkers) as engine:
        start_us = engine.now_us
        if prepare is not None:
            prepare(engine)
        engine.run()
        return result_of(engine, start_us, began, checkers)


@contextmanager
def engine_for(config: SimConfig, seed: int, plan: Plan, checkers: tuple[type[Checker], ...]) -> Iterator[Engine]:
    """Yield an engine that has not run yet. The core has the changes of `config` until the block ends."""
    with ONE_RUN, applied(config.mutant), varied(config):
        yield Engine(config, seed, plan, checkers=checkers)


def result_of(engine: Engine, start_us: int, began: float, checkers: tuple[type[Checker], ...] = ALL) -> Run:
    """Return the result of an engine that has run. `began` is the start, as `time.perf_counter` gave it."""
    config = engine.config
    seed = engine.seed
    plan = engine.plan
    record = engine.record
    loss_us = min([engine.exact_losses.earliest_us, *engine.retired.values()])
    return Run(
        config=config,
        seed=seed,
        plan=plan,
        configuration=engine.chain[0],
        ops=record.ops,
        op_count=record.op_count,
        messages=record.messages,
        faults=record.faults,
        states=record.states,
        violations=record.violations,
        graph=engine.graph,
        digest=engine.digest,
        message_count=record.message_count,
        event_count=engine.world.event_count,
        undecided=engine.undecided,
        start_us=start_us,
        healed_us=engine.healed_us,
        end_us=engine.now_us,
        wall_s=time.perf_counter() - began,
        checkers=checkers,
        excuses=engine.excuses,
        spans=[*engine.stage.spans.all, *engine.stage.link_spans],
        told=frozenset((node.number, lie) for node in engine.nodes if isinstance(node, Liar) for lie in node.told),
        accesses=engine.accesses,
        expiries_us=engine.expiries_us,
        writer_names={each.key: each.name for epoch in engine.chain for each in epoch.writers},
        evil_writers=frozenset(engine.evil_writers),
        calls=record.calls(),
        fault_ends_us=record.fault_ends_us,
        attacker_keys=frozenset(engine.evil_writers),
        exact_loss_us=loss_us if loss_us < TIME_US_MAX else None,
    )
