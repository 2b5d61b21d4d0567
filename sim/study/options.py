"""The settings that `sim.run` and `sim.sweep` take as keywords, with their types."""

from collections.abc import Callable, Sequence
from typing import Any

from quorumcache.testing.calls import Workload
from sim.base.patches import Patches
from sim.protocol.adversary.writers import Scheme
from sim.protocol.checkers import Checker
from sim.protocol.engine.description import Description


class Settings(Description, total=False):
    """`SimConfig` explains each setting."""

    clients: int
    operations: int
    byzantine_writers: int | None
    pieces: bool
    keys: int | None
    key_type: str | None
    crypto: str
    wire: bool
    features: Sequence[str] | None
    also: Sequence[str]
    writer_attacks: Sequence[str | Scheme] | None
    script: str | None
    no_script: bool
    max_skew_ms: int
    operations_kept: int
    messages_max: int
    workload: Workload | None
    mutant: str | None
    quorum: int | None
    variant: Callable[[Patches], object] | None
    majority: bool
    checkers: Sequence[type[Checker]] | None
    program: Callable[[Any], Any] | None
