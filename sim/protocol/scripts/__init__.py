"""Scripts: fixed orders of events that random schedules hardly ever produce. Some rules matter only then.

A script fixes the order of crashes, messages, writes and lies. The seed draws the times, nodes and clients.
director.py has the actions that scripts can use. `@script` of catalogue.py declares one.
"""

from sim.protocol.scripts import (  # noqa: F401 - The import declares a module's scripts.
    abandoned,
    clocks,
    epochs,
    exact,
    exact_epochs,
    fields,
    joining,
    lasting,
    losses,
    recovery,
    unfinished,
)
from sim.protocol.scripts.catalogue import SCRIPTS

__all__ = ["SCRIPTS"]
