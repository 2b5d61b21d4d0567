"""Puts known bugs into the core from outside, and takes them out again."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from types import ModuleType
from typing import Any, Final

from sim.base.patches import Patches

_Function = Callable[..., Any]


@dataclass(frozen=True)
class Mutant:
    """A known bug, and the protocol's rule that it breaks.

    `rule` begins with the section of the protocol: "4, read 2" is step 2 of a read in section 4.
    `aim` has settings that expose the bug. They can be any settings of `SimConfig`, or a `scenario`.
    `features_add` and `features_drop` change the features that the seed draws.
    `fast` mutants are caught within a few seeds: `python -m sim mutants --fast` runs only these.
    """

    name: str
    rule: str
    patch: Callable[[Patches], None]
    aim: Mapping[str, Any] = field(default_factory=dict)
    fast: bool = False


_DECLARED: Final[list[Mutant]] = []


def add(rule: str, *, fast: bool = False, **aim: Any) -> Callable[[_Function], _Function]:
    """Declare the decorated function as a mutant. The function's name becomes the mutant's name."""

    def declare(patch: _Function) -> _Function:
        _DECLARED.append(Mutant(patch.__name__.strip("_").replace("_", "-"), rule, patch, aim, fast))
        return patch

    return declare


def mutants_in(*modules: ModuleType) -> dict[str, Mutant]:
    """Return the mutants of these modules by name, in the order of their definition."""
    return {each.name: each for module in modules for each in _DECLARED if each.patch.__module__ == module.__name__}
