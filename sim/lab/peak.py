"""A peak of load on slow nodes, with and without the clients' control of load (§14b)."""

import asyncio
import itertools
import math
import random
import time
from collections.abc import Sequence
from dataclasses import replace
from functools import partial
from typing import Any, Final

import pandas as pd

from quorumcache.client import Client
from quorumcache.driver.flow.window import Window
from quorumcache.errors import OutcomeUnknown, Unavailable
from sim.base.costs import Costs
from sim.base.patches import Patches
from sim.programs.simulation import SimulatedCluster
from sim.programs.standard_library import replaced_functions
from sim.programs.trial import Trial
from sim.protocol.settings import BadSetting, SimConfig

#: The machines are slow, so that few calls overload the nodes. Clients pay only for signatures and bytes.
_SLOWNESS: Final = 25
_CLIENTS: Final = 8
#: After the last call, nodes get this long to empty their queues.
_ENDING_S: Final = 60.0
_CALLS_MAX: Final = 20_000
_LOAD_S_MAX: Final = 600


def offer_load(phases: Sequence[tuple[float, float]], *, is_controlled: bool = True, seed: int = 0) -> pd.DataFrame:
    """Let eight clients call `set` on four slow nodes. Each of the `phases` is a pair: calls a second, and seconds.

    Return a row for each call: `began_s`, `ended_s`, `outcome` ("done", "unavailable" or "unknown"), and whether its
    key `is_stored` in the end. Unless the load `is_controlled`, clients ignore the delay at the nodes.
    """
    if not phases or not all(rate > 0 and seconds > 0 for rate, seconds in phases):
        raise BadSetting("give phases such as [(5, 4), (100, 10)]: calls a second and seconds, both above 0")
    call_count = sum(rate * seconds for rate, seconds in phases)
    load_s = sum(seconds for _, seconds in phases)
    if call_count > _CALLS_MAX or load_s > _LOAD_S_MAX:
        raise BadSetting(f"the phases may have {_CALLS_MAX:,} calls and {_LOAD_S_MAX} s: lower a rate or a time")
    costs = replace(Costs.reference().times(_SLOWNESS), client_frame_us=0, call_us=0, client_write_us=0)
    trial = Trial(SimConfig(program=partial(_offer, phases), costs=costs, round_trip_ms=2, events_max=math.inf))
    with Patches() as patches:
        if not is_controlled:
            patches.set(Window, "fit", lambda window, *measurement: None)
        with replaced_functions():
            ending = trial.run(seed, faults=[])
    assert not ending.failure, ending.text
    return pd.DataFrame(ending.value, columns=["began_s", "ended_s", "outcome", "is_stored"])


async def _offer(phases: Sequence[tuple[float, float]], cluster: SimulatedCluster) -> list[tuple[Any, ...]]:
    clients = [await cluster.client() for _ in range(_CLIENTS)]
    reader = await cluster.client()
    start_s = time.monotonic()

    async def call(client: Client, key: str, at_s: float) -> tuple[float, float, str]:
        await asyncio.sleep(at_s)
        outcome = "done"
        try:
            await client.set(key, b"value")
        except (OutcomeUnknown, Unavailable) as error:
            outcome = "unknown" if isinstance(error, OutcomeUnknown) else "unavailable"
        return at_s, time.monotonic() - start_s, outcome

    times_s = list[float]()
    phase_s = 0.0
    for rate, seconds in phases:
        times_s += sorted(phase_s + random.uniform(0, seconds) for _ in range(round(rate * seconds)))
        phase_s += seconds
    keys = [f"key {number}" for number in range(len(times_s))]
    calls = await asyncio.gather(*map(call, itertools.cycle(clients), keys, times_s))
    await asyncio.sleep(_ENDING_S)
    stored = await reader.get_many(keys)
    return [(*row, key in stored) for row, key in zip(calls, keys, strict=True)]
