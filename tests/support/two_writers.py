"""Runs a program on virtual time, against a cluster with the writers ada and bob."""

from typing import Any

import sim

WRITERS = ["ada", "bob"]


def result_of(program: Any, **options: Any) -> Any:
    """Return the result of `program`, which has to succeed. Only a `timeline` brings faults."""
    faults = {} if "timeline" in options else {"faults": 0}
    (result,) = sim.check(program, seeds=[0], writers=WRITERS, **faults, **options)
    return result
