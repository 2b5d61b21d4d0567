"""All actions, and the features at which a seed can aim. Without an aim, few calls would meet any one feature."""

import random
from importlib import import_module
from importlib.util import find_spec
from types import ModuleType
from typing import Any, Final, NamedTuple

from sim.product.plan import Plan
from sim.product.whole import (
    collections,
    duties,
    edges,
    exact,
    explanations,
    http,
    labels,
    listings,
    loaders,
    locks,
    near,
    outbox,
    redis,
    scopes,
    stopped_loaders,
    tags,
    trust,
    values,
)
from sim.product.whole.action_run import Action
from sim.product.whole.records import COLLECTIONS, NAMED, VALUES

#: Without these packages, their backends have no actions.
HAS_FRAMEWORKS: Final = all(map(find_spec, ("django", "flask_caching")))
backends = import_module("sim.product.whole.backends") if HAS_FRAMEWORKS else scopes


class Feature(NamedTuple):
    """The module with its actions, and the namespaces in which it matters."""

    part: ModuleType
    spaces: tuple[str, ...] = VALUES


#: One for each of `FOCUSES` in plan.py.
FEATURES: Final = {
    "plain": Feature(values, ("default", "default", "secret")),
    "exact": Feature(exact, ("exact",)),
    "large": Feature(values),
    "loaders": Feature(loaders),
    "collections": Feature(collections, COLLECTIONS),
    "locks": Feature(locks, ("locks",)),
    "near": Feature(near),
    "listings": Feature(listings, (*VALUES, *COLLECTIONS)),
    "watches": Feature(values, (*VALUES, *COLLECTIONS)),
    "scopes": Feature(scopes),
    "backends": Feature(backends, ("default", "default", "exact", "exact", "secret", "locks")),
    "outbox": Feature(outbox, ("counters", *NAMED)),
    "redis": Feature(redis, ("exact", "exact", "exact", "exact", "default", *NAMED)),
    "http": Feature(http, ("default", "exact", "counters")),
}
_PARTS: Final = dict.fromkeys(
    (*(each.part for each in FEATURES.values()), edges, duties, explanations, tags, stopped_loaders, trust, labels)
)
ACTIONS: Final[dict[str, Action]] = {each.name: each for part in _PARTS for each in part.ACTIONS}
#: The actions that write nothing. A client with a read-only key makes some of their calls.
READS: Final = frozenset(
    ACTIONS[name].act
    for name in (
        *("values.get", "values.ttl", "values.get_many", "values.exists", "explanations.get_with_writer"),
        *("collections.read", "collections.ttl", "collections.contains", "collections.size"),
        *("listings.list_keys", "listings.mirror", "http.get", "redis.get", "backends.read"),
    )
    if name in ACTIONS
)
#: Each argument of `--aim`, with the settings that it stands for.
AIMS: Final[dict[str, dict[str, Any]]] = {
    **{name: {"focus": name, "stray_share": 0.1} for name in FEATURES},
    "outbox": {"focus": "outbox", "stray_share": 0.1, "has_cut_sites": True},
    "agent": {"route": "agent", "stray_share": 1},
    "admin": {"mishap": "epoch", "stray_share": 1},
    "blocking": {"driver": "blocking", "stray_share": 1},
    **{name: {"action": name, "stray_share": 0.1} for name, action in ACTIONS.items() if action.weight},
}


def aim_of(plan: Plan, draw: random.Random) -> tuple[Action, str]:
    """Return the action that gets half of the calls of a run, and its namespace."""
    if plan.action:
        return ACTIONS[plan.action], draw.choice(ACTIONS[plan.action].spaces)
    feature = FEATURES[plan.focus]
    space = draw.choice(feature.spaces)
    fitting = [each for each in ACTIONS.values() if space in each.spaces and each.weight]
    return draw.choice([each for each in fitting if each in feature.part.ACTIONS] or fitting), space
