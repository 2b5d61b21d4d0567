"""Says where a process may be stopped, and draws for how long."""

import math
import random
from functools import cache
from typing import Final

#: The requests at which a process may stop, by the beginnings of their names. Some node has the request then, and the
#: process has not seen all replies.
REQUEST_STEPS: Final = ("Read", "Prepare", "Vote", "Lock", "Commit")


@cache
def step_of(request: type) -> str:
    """Return the one of REQUEST_STEPS to which a type of request belongs, or an empty string."""
    return next(filter(request.__name__.startswith, REQUEST_STEPS), "")


def log_uniform(draw: random.Random, least: float, most: float) -> float:
    """Return a number between `least` and `most`. Each order of magnitude is equally likely."""
    return math.exp(draw.uniform(math.log(least), math.log(most)))
