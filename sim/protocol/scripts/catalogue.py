"""Declares scripts. A declared script is a value of the setting `script`, a scenario, and a choice for seeds."""

from collections.abc import Callable, Iterator
from typing import Any, Final

from sim.protocol.scripts.director import Director
from sim.protocol.settings import SCRIPT_NEEDS, Needs

#: Each `yield` of a script is a wait in microseconds.
Script = Callable[[Director], Iterator[int]]
SCRIPTS: Final[dict[str, Script]] = {}
#: With these settings, little happens beside the script.
_ALONE: Final = {
    "faults": 0,
    "operations": 20,
    "max_skew_ms": 50,
    "byzantine_writers": 1,
    "lies": (),
    "writer_attacks": (),
}


def script(
    key_type: str = "",
    *,
    epochs: bool = False,
    keeps_state: bool = False,
    quota_bytes: int = 0,
    is_half_full: bool = False,
    weight: int = 1,
    repair: bool = True,
    **settings: Any,
) -> Callable[[Script], Script]:
    """Declare the decorated function as a script. The first line of its docstring is its story.

    `Needs` explains the first six arguments. `repair` and `settings` apply if the script plays alone.
    `repair=False` turns off anti-entropy in its scenario, because that would mend a mutant's harm too early.
    """

    def declare(play: Script) -> Script:
        name = play.__name__
        story = (play.__doc__ or "").partition("\n")[0]
        assert name not in SCRIPTS, f"two scripts are named {name}"
        scenario = {**_ALONE, "script": name, "features": ("repair",) if repair else (), **settings}
        SCRIPTS[name] = play
        SCRIPT_NEEDS[name] = Needs(key_type, epochs, keeps_state, quota_bytes, is_half_full, weight, story, scenario)
        return play

    return declare
