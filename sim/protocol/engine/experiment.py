"""The plan of an experiment. It has the cluster of `init`, and draws only the calls and what the settings ask for.

Calls, liars, attackers and faults each have their own random numbers. So a control has the same calls.
"""

import random
from typing import Final

from msgspec.structs import replace

from sim.protocol.adversary.catalogue import DRAWN_LIES
from sim.protocol.adversary.schemes import SCHEMES
from sim.protocol.engine.features import features_of
from sim.protocol.engine.plan import (
    FAULT_KINDS,
    FIRST_EXACT_KEY,
    FIRST_FIELDS_KEY,
    STRETCH,
    OpPlan,
    Pace,
    Plan,
    Step,
    drawn_faults,
    drawn_steps,
    further_span_us,
    pause_us_for,
    some_of,
    timed,
    usual_call_us,
    with_features,
)
from sim.protocol.settings import SimConfig

_KEYS: Final = 4
_READ_SHARE: Final = 0.5
#: A client's mean pause between two calls. With `key_type` it makes none, so that writers collide at any distance.
_PAUSE_US: Final = 20_000
#: With the feature "burst", a client has so many calls open at once.
_BURST_LANES: Final = 2
#: An attacker makes about so many moves.
_MOVES: Final = 25
#: A write to a set or map chooses one of so many names.
_NAMES: Final = 8
_WRITES: Final = {"counter": "add 1", "siblings": "resolve", "exact": "increment"}


def experiment_plan(config: SimConfig, seed: int, features: tuple[str, ...]) -> Plan:
    """Return the plan of an experiment. `config` has the counts of `adversary_of`."""
    op_time_us = config.real_op_time_us
    distances = config.links("rack").distances
    keys = config.keys or _KEYS
    lanes = _BURST_LANES if "burst" in features else 1
    per_lane = max(1, config.operation_count // (config.clients * lanes))
    pause_us = pause_us_for(config, features, 0 if config.key_type else _PAUSE_US, per_lane, op_time_us)
    pace = Pace(_READ_SHARE, 0, lanes, pause_us)
    span_us = per_lane * (pause_us + usual_call_us(config))
    span_us += further_span_us(config, seed, features, "", op_time_us)
    first = min(config.operation_count, STRETCH)
    liars = _liars(config, seed)
    attacks = _attacks(config, seed)
    plan = Plan(
        features=features,
        topology=distances if isinstance(distances, str) else "own",
        keys=keys,
        shards=config.real_shards,
        max_skew_us=1000 * config.max_skew_ms,
        op_time_us=op_time_us,
        grace_us=config.real_grace_us,
        byzantine=tuple(liars),
        lies=tuple(liars.values()),
        lie_percent=(100,) * len(liars),
        byzantine_writers=len(attacks),
        writer_attacks=attacks,
        scheme_gap_us=max(20_000, span_us // _MOVES),
        entries_max=2 if "evict" in features else 0,
        promises_max=6 if "few_promises" in features else 0,
        span_us=span_us,
        steps=_steps(random.Random(f"{seed} calls"), config, features, keys, pace, first),
        faults=drawn_faults(random.Random(f"{seed} faults"), config, features, span_us, op_time_us),
        pace=pace,
        later=config.operation_count - first,
        key_type=config.key_type or "",
    )
    featured = with_features(plan, config, seed)
    return with_keys(replace(featured, steps=plan.steps), keys) if config.key_type else featured


def with_keys(plan: Plan, count: int) -> Plan:
    """Return `plan` with `count` keys for its calls."""
    if plan.key_type == "exact":
        return replace(plan, keys=count, exact=count)
    if plan.key_type not in ("", "plain"):
        return replace(plan, keys=count, types=(plan.key_type,) * count)
    return replace(plan, keys=count)


def further_steps(plan: Plan, config: SimConfig, seed: int, played: int) -> tuple[Step, ...]:
    """Return the next steps of a long experiment, after `played` of its `plan.later` operations."""
    draw = random.Random(f"{seed} calls after {played}")
    return _steps(draw, config, plan.features, plan.keys, plan.pace, min(plan.later - played, STRETCH))


def on_typed_key(op: OpPlan, key_type: str, draw: random.Random) -> OpPlan:
    """Return the operation that stands for a plain one on a key of `key_type`."""
    kind, key, ttl_us, _ = op
    if key_type in ("", "plain"):
        return op
    if kind == "write":
        kind = _WRITES.get(key_type) or f"put {draw.randrange(_NAMES)}"
    first_key = FIRST_EXACT_KEY if key_type == "exact" else FIRST_FIELDS_KEY
    return "drop" if kind == "delete" else kind, first_key + key, ttl_us, False


def features_for(config: SimConfig, seed: int) -> tuple[str, ...]:
    """Return the features that the settings name. A number of `faults` without a kind stands for all kinds."""
    named = config.features or config.also
    lacks_kinds = config.features is None and set(named).isdisjoint(FAULT_KINDS)
    if config.faults and lacks_kinds and not config.has_stated_faults:
        named += tuple(kind for kind in FAULT_KINDS if kind != "ambush")  # An ambush is several faults, or none.
    if config.key_type not in (None, "plain"):
        named += ("exact" if config.key_type == "exact" else "types",)
    return features_of(config.but(features=named, also=()), seed, None)


def _steps(
    draw: random.Random, config: SimConfig, features: tuple[str, ...], keys: int, pace: Pace, count: int
) -> tuple[Step, ...]:
    """Draw `count` calls. Clients get equal shares, and no read asks for whole entries, as no ordinary one does."""
    steps = timed(drawn_steps(draw, config, features, keys, pace, count), pace)
    key_type = config.key_type or ""
    return tuple(
        (number % config.clients, lane, wait_us, tuple(on_typed_key((*op[:3], False), key_type, draw) for op in ops))
        for number, (_, lane, wait_us, ops) in enumerate(steps)
    )


def _liars(config: SimConfig, seed: int) -> dict[int, tuple[str, ...]]:
    """Return the lies of each liar. The liars have the same places as those of a program."""
    draw = random.Random(f"{seed} liars")
    nodes = sorted(draw.sample(range(config.nodes), min(config.liar_count or 0, config.nodes)))
    return {node: some_of(draw, DRAWN_LIES) if config.lies is None else config.lies for node in nodes}


def _attacks(config: SimConfig, seed: int) -> tuple[tuple[str, ...], ...]:
    """Return the attacks of each attacker."""
    draw = random.Random(f"{seed} attackers")
    count = config.byzantine_writers or 0
    return tuple(
        some_of(draw, tuple(SCHEMES)) if config.writer_attacks is None else config.writer_attacks for _ in range(count)
    )
