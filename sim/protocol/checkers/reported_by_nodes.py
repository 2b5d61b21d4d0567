"""Names for the properties that `Engine` (sim/protocol/runner.py) checks itself, because no checker can see enough.

The engine reports violations to `Engine.fail`. A report counts only if the property's class is among the run's
checkers.
"""

from sim.protocol.checkers.base import Checker


class Listings(Checker):
    """After the faults, a listing contains each key that reads had found, exactly once.

    It contains no key that nobody wrote.
    """

    name = "listing"
    seen_by_clients = True


class LastEpoch(Checker):
    """After the faults, every correct node of the last epoch has reached that epoch."""

    name = "epochs"


class Progress(Checker):
    """Time advances: the simulation never stays at one instant for ever."""

    name = "progress"


class Invariants(Checker):
    """After each event, a correct node keeps the rules of quorumcache/core/node/invariants.py.

    A correct client gives no operation a second outcome.
    """

    name = "invariants"
