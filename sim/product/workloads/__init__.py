"""The workloads. Each is a coroutine function that takes the stage, lets users work, and gives its verdicts."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any, Final

from sim.product.stage import Stage
from sim.product.workloads import (
    backends,
    backups,
    behind,
    cached,
    collections,
    commands,
    disks,
    expiries,
    former,
    full,
    journal,
    large,
    lasting,
    leak,
    lifetimes,
    locks,
    maps,
    peaks,
    plain,
    queues,
    removal,
    revocation,
    skew,
    strings,
    wear,
)

WORKLOADS: Final[dict[str, Callable[[Stage], Coroutine[Any, Any, None]]]] = {
    "collections": collections.run,
    "lifetimes": lifetimes.run,
    "queues": queues.run,
    "maps": maps.run,
    "revocation": revocation.run,
    "backups": backups.run,
    "full": full.run,
    "locks": locks.run,
    "cached": cached.run,
    "behind": behind.run,
    "leak": leak.run,
    "commands": commands.run,
    "plain": plain.run,
    "strings": strings.run,
    "skew": skew.run,
    "expiries": expiries.run,
    "journal": journal.run,
    "backends": backends.run,
    "large": large.run,
    "lasting": lasting.run,
    "former": former.run,
    "wear": wear.run,
    "disks": disks.run,
    "removal": removal.run,
    "peaks": peaks.run,
}
#: These workloads keep the product's real limits.
WITH_REAL_LIMITS: Final = ("peaks",)
