"""Finds the ways in which a node stores or drops an entry, and says which of them a seed takes.

A way is a function of core/node that changes `Slots.current`, or calls a way. The source code shows these functions, so
no list can get outdated. A seed takes a way only if an entry really changes during the call.
"""

import ast
import inspect
import pkgutil
import sys
import tomllib
from collections.abc import Callable, Iterator
from functools import cache
from importlib import import_module
from pathlib import Path
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any, Final

import quorumcache.core.node
from quorumcache.core.node.store.removal.evictor import Evictor
from quorumcache.core.node.store.removal.reaper import Reaper
from quorumcache.core.node.store.slots import Slots
from sim.base.patches import Patches
from sim.base.progress import Tell
from sim.protocol.results import run
from sim.protocol.settings import SimConfig

LISTED: Final = Path(__file__).with_name("way_seeds.toml")
#: The ways that need stored data which a simulated disk never has.
OUT_OF_REACH: Final = {
    "store.slots.Slots.resume": "void fields that an earlier release has stored",
    "lifecycle.stored_state._drop_unserved": "entries that SQLite keeps for the nodes which take over a shard",
}
_SEEDS_MAX: Final = 400
_PACKAGE: Final = f"{quorumcache.core.node.__name__}."
#: The store and its parts, by the names that variables and attributes have for them.
_PARTS: Final = {
    **dict.fromkeys(("slots", "_slots", "old", "new", "table"), Slots),
    "reaper": Reaper,
    "_reaper": Reaper,
    "evictor": Evictor,
}
_CHANGING_METHODS: Final = ("__setitem__", "__delitem__", "pop", "update")


@cache
def all_ways() -> dict[CodeType, str]:
    """Return the name of each way, by its code."""
    callees: dict[FunctionType, list[object]] = {}
    ways: set[Any] = {Reaper.give_up}  # It only plans the removal of a key, but its callers have decided that.
    for module, owner, definition in _definitions():
        if isinstance(function := getattr(owner, definition.name), FunctionType):
            parts = [x for step in definition.body if not isinstance(step, ast.FunctionDef) for x in ast.walk(step)]
            callees[function] = [_callee(part.func, module, owner) for part in parts if isinstance(part, ast.Call)]
            if any(map(_changes_current, parts)):
                ways.add(function)
    # Making room is one way for all callers that need it. The call of a generator does nothing yet.
    ends = {Evictor.make_room, Evictor.make_stored_room, Evictor.make_share}
    ends.update(filter(inspect.isgeneratorfunction, callees))
    while callers := {each for each, called in callees.items() if ways.intersection(called) - ends} - ways:
        ways |= callers
    return {
        way.__code__: f"{way.__module__.removeprefix(_PACKAGE)}.{way.__qualname__}" for way in ways - {Reaper.give_up}
    }


def _definitions() -> Iterator[tuple[ModuleType, Any, ast.FunctionDef]]:
    """Yield each function of core/node with its module, and with the class or module that holds it."""
    for found in pkgutil.walk_packages(quorumcache.core.node.__path__, _PACKAGE):
        module = import_module(found.name)
        for part in ast.parse(inspect.getsource(module)).body:
            owner, body = (
                (getattr(module, part.name), part.body) if isinstance(part, ast.ClassDef) else (module, [part])
            )
            yield from ((module, owner, each) for each in body if isinstance(each, ast.FunctionDef))


def _last_name(part: ast.expr) -> str:
    return ast.unparse(part).rpartition(".")[2]


def _changes_current(part: ast.AST) -> bool:
    match part:
        case ast.Subscript(value=table, ctx=ast.Store() | ast.Del()):
            return _last_name(table) == "current"
        case ast.Attribute(value=table, attr=method) if method in _CHANGING_METHODS:
            return _last_name(table) == "current"
    return False


def _callee(called: ast.expr, module: ModuleType, owner: Any) -> object:
    """Return the called object if it belongs to a module, to `self` or to the store. Otherwise, return None."""
    if not isinstance(called, ast.Attribute):
        return getattr(module, ast.unparse(called), None)
    holders = {**vars(module), "self": owner, **_PARTS}
    return getattr(holders.get(_last_name(called.value)), called.attr, None)


def ways_of(seed: int) -> set[str]:
    """Run a seed with default settings, and return the ways that it takes."""
    ways, running = all_ways(), set[CodeType]()

    def noting(change: Callable[..., Any]) -> Callable[..., Any]:
        def noted(*arguments: Any) -> Any:
            frame: FrameType | None = sys._getframe(1)
            while frame is not None:
                running.add(frame.f_code)
                frame = frame.f_back
            return change(*arguments)

        return noted

    watched = type("Watched", (dict,), {name: noting(getattr(dict, name)) for name in _CHANGING_METHODS})

    def watching(build: Callable[..., None]) -> Callable[..., None]:
        def built(slots: Slots, *arguments: Any, **named: Any) -> None:
            build(slots, *arguments, **named)
            slots.current = watched(slots.current)

        return built

    patches = Patches()
    patches.wrap(Slots, "__init__", watching)
    patches.wrap(Reaper, "give_up", noting)
    try:
        violations = run(SimConfig(), seed).violations
    finally:
        patches.undo()
    assert not violations, f"seed {seed}: {violations[0]}"
    return {ways[code] for code in running & ways.keys()}


def search(tell: Tell = lambda _done, _remark: None) -> tuple[list[int], list[str]]:
    """Run the listed seeds and then others. Return a few seeds that take the ways, and the ways that none takes."""
    missing, useful = set(all_ways().values()) - OUT_OF_REACH.keys(), dict[int, set[str]]()
    listed = tomllib.loads(LISTED.read_text())["seeds"]
    for count, seed in enumerate(dict.fromkeys((*listed, *range(_SEEDS_MAX))), 1):
        if missing & (taken := ways_of(seed)):
            useful[seed] = taken
            missing -= taken
        tell(count, f"{len(missing)} ways left")
        if not missing:
            break
    for seed in list(useful):
        if not useful[seed].difference(*(taken for other, taken in useful.items() if other != seed)):
            del useful[seed]
    return sorted(useful), sorted(missing)
