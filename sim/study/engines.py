"""Chooses the engine of a run: that of the protocol, or that of programs with real clients.

The second one is imported only when it is needed, because it loads the whole client.
"""

from collections.abc import Callable
from dataclasses import replace

from sim.protocol import call_costs, results, tracing
from sim.protocol.engine.plan import Plan
from sim.protocol.settings import BadSetting, SimConfig


def run_of(config: SimConfig, seed: int, plan: Plan | None = None) -> results.Run:
    """Run one seed. `plan` replaces the plan that the seed gives."""
    if config.program is None:
        meters: list[call_costs.Meter] = []
        found = results.run(config, seed, plan=plan, prepare=lambda engine: meters.append(call_costs.measure(engine)))
        return replace(found, traffic=meters[0].finish(found.calls, found.message_count))
    if plan is not None:
        raise BadSetting("a run has either a program or a plan: leave one of them out")
    from sim.programs.recorded_run import record_program

    return record_program(config, seed).run


def trace_of(found: results.Run, watch: Callable[[tracing.Sent], None] | None = None) -> tracing.Trace:
    """Do `tracing.trace` for a run of either engine."""
    if found.config.program is None:
        return tracing.trace(found, watch)
    from sim.programs.recorded_run import record_program

    again = record_program(found.config, found.seed, watch)
    if again.run.digest != found.digest:
        raise BadSetting("the same run went differently another time. Create all of the program's state inside it")
    return again
