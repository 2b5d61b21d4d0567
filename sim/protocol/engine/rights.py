"""The configuration of the feature "rights": private namespaces of the last client, the *tenant*.

The first client, the *guest*, may read them, and write the keys that begin with `SHARED`. The tenant has limits there.
"""

import random
from collections.abc import Sequence
from dataclasses import replace
from typing import Any, Final

from quorumcache.core.config import Configuration, Limits, NamespaceInfo, RightInfo
from quorumcache.core.config.rules import QUOTA_BYTES_MIN
from sim.protocol.engine.plan import Plan

PRIVATE: Final = "private"
SHARED: Final = "shared:"
PRIVATE_BYTES_MAX: Final = 30_000


def with_tenant(configuration: Configuration, writers: Sequence[str], plan: Plan) -> Configuration:
    """Return `configuration` with the private namespaces. `writers` has the names of the clients' keys."""
    draw = random.Random(f"{plan.span_us} {plan.faults} rights")
    guest, tenant = (name.replace(" ", "-") for name in (writers[0], writers[-1]))
    kinds = {each.type for each in configuration.namespaces if each.type in ("register", "exact")}
    private = [
        NamespaceInfo(
            f"{PRIVATE}-{kind}",
            kind,
            writers=(tenant,),
            readers=(tenant, guest),
            value_bytes_max=PRIVATE_BYTES_MAX,
            ttl_s_max=draw.choice((0, 0, 10)),
            quota_bytes=draw.choice((0, QUOTA_BYTES_MIN)),
        )
        for kind in sorted(kinds)
    ]
    # The limits of a writer do not apply where it has the right "admin".
    rights = [RightInfo((tenant,), each.name, ("admin",)) for each in configuration.namespaces]
    rights += [RightInfo((guest,), each.name, ("write",), SHARED) for each in private]
    return replace(
        configuration,
        namespaces=(*configuration.namespaces, *private),
        rights=tuple(rights),
        writers=tuple(replace(x, limits=some_limits(draw)) if x.name == tenant else x for x in configuration.writers),
    )


def with_other_limits(configuration: Configuration, draw: random.Random) -> dict[str, Any]:
    """Return the fields of a successor in which the tenant has other limits and quotas."""
    return {
        "writers": tuple(
            replace(x, limits=some_limits(draw)) if x.limits.are_any else x for x in configuration.writers
        ),
        "namespaces": tuple(
            replace(x, quota_bytes=draw.choice((0, QUOTA_BYTES_MIN))) if x.name.startswith(PRIVATE) else x
            for x in configuration.namespaces
        ),
    }


def some_limits(draw: random.Random) -> Limits:
    """Return limits that a few writes reach."""
    return Limits(
        writes_per_s=draw.choice((0, 3)),
        bytes_max=draw.choice((0, 0, 600)),
        keys_max=draw.choice((2, 6)),
        value_bytes_max=draw.choice((0, 0, 10)),
        ttl_s_max=draw.choice((0, 2)),
    )
