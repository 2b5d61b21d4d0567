"""Recipes. A recipe is one line of JSON with all that repeats a run: the digest of its code, its settings and its seed.

A recipe never contains code, and never makes a reader import anything. It names the user's functions by their digests.
"""

import inspect
import json
import shlex
import sys
from collections.abc import Callable, Iterable, Iterator
from dataclasses import fields
from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final

import msgspec

from quorumcache.core.config import NamespaceInfo, RightInfo
from quorumcache.testing.calls import steady
from sim.base.costs import Costs
from sim.base.latencies import Latencies
from sim.base.topology import Topology
from sim.protocol.checkers import ALL
from sim.protocol.engine.plan import Plan
from sim.protocol.settings import BadSetting, SimConfig, agreed, name_of
from sim.study.cache_trace import CacheTrace
from sim.study.code_digest import SIMULATOR_DIGEST, client_digest, source_digest

#: Saved recipes may have these names of settings.
_FORMER_NAMES: Final = {"byzantine_nodes": "liars", "schemes": "writer_attacks", "drama": "script", "over": "beyond_f"}
_OWN_SETTINGS: Final = ("own_lies", "own_schemes", "own_faults", "checkers", "workload", "program", "variant")
_INCLUDED_PARTS: Final[dict[str, Any]] = {name_of(part): part for part in (*ALL, steady)}


class OtherCode(BadSetting):
    """The code here is not the code that made a result, or not the code of the process that asked for a run."""


class Recipe(msgspec.Struct, frozen=True, omit_defaults=True):
    """All that repeats a run. `digest` is that of the run itself. `plan` is set if the seed did not draw the plan."""

    code: str
    seed: int
    digest: str
    settings: dict[str, Any]
    plan: Plan | None = None

    def __str__(self) -> str:
        return json.dumps(msgspec.to_builtins(self), separators=(",", ":"))

    @property
    def command(self) -> str:
        """The command that repeats the run. It leaves out the settings that have their defaults."""
        defaults = settings_of(SimConfig())
        changed = {name: value for name, value in self.settings.items() if value != defaults.get(name)}
        return command_for(str(msgspec.structs.replace(self, settings=changed)), [self])


def command_for(source: str, recipes: Iterable[Recipe]) -> str:
    """Return the command that replays `source`, which is a recipe or the name of a file with these recipes."""
    files = dict.fromkeys(part["file"] for recipe in recipes for part in _described(recipe.settings) if "file" in part)
    return shlex.join(["python", "-m", "sim", "replay", source, *(word for file in files for word in ("--code", file))])


def parse_recipe(text: str, where: str) -> Recipe:
    """Return the recipe in `text`. `where` names it in errors. Raises BadSetting."""
    try:
        return msgspec.json.decode(text, type=Recipe)
    except (msgspec.MsgspecError, RecursionError, UnicodeError) as problem:
        raise BadSetting(f"{where}: the recipe is damaged: {problem}") from None


def own_parts(config: SimConfig) -> list[Any]:
    """Return the functions and classes in the settings."""
    parts = (*config.own_lies, *config.own_schemes, *config.own_faults, *(config.checkers or ()), config.workload)
    return [part for part in (*parts, config.program, config.variant) if part is not None and part not in ALL]


def code_of(config: SimConfig, digest_of: Callable[[object], str] = source_digest) -> str:
    """Return the digest of the simulator. With parts of the user's own, "+" and a digest of these follow."""
    own = " ".join(map(digest_of, own_parts(config)))
    simulator = _simulator_for(config.program)
    return f"{simulator}+{blake2b(own.encode(), digest_size=4).hexdigest()}" if own else simulator


def _simulator_for(program: object) -> str:
    return SIMULATOR_DIGEST if program is None else f"{SIMULATOR_DIGEST}.{client_digest()}"


# --- settings to JSON ---


def settings_of(config: SimConfig) -> dict[str, Any]:
    """Return all settings as JSON values."""
    return {field.name: _plain(getattr(config, field.name)) for field in fields(config)}


def _plain(value: Any) -> Any:
    if isinstance(value, Topology | NamespaceInfo | RightInfo | Costs):
        return json.loads(msgspec.json.encode(value))
    if value == float("inf"):
        return sys.float_info.max  # JSON has no infinity.
    if isinstance(value, Latencies):
        return _plain(value.round_trips)
    if isinstance(value, tuple):
        return ["all", *_plain(value[len(ALL) :])] if value[: len(ALL)] == ALL else list(map(_plain, value))
    return _describe(value) if callable(value) else value


def _describe(part: Any) -> dict[str, Any]:
    if isinstance(part, CacheTrace):
        arguments = {"limit": part.limit, "rate": part.rate, "columns": part.columns}
        return {"name": name_of(part), "trace": part.path.as_posix(), "with": arguments, "code": source_digest(part)}
    base = part
    described = {"name": name_of(part), "code": source_digest(part)}
    if isinstance(part, partial) and not part.args and all(map(_survives_json, part.keywords.values())):
        base = part.func
        described |= {"name": name_of(base), "with": dict(part.keywords)}  # type: ignore[dict-item]
    if _INCLUDED_PARTS.get(name_of(base)) is not base:
        described["file"] = _file_of(base)
    return described


def _survives_json(value: object) -> bool:
    if type(value) is list:
        return all(map(_survives_json, value))
    return value is None or type(value) in (bool, int, str) or (type(value) is float and abs(value) < float("inf"))


def _file_of(part: Any) -> str:
    """Return the name of the file that defines `part`, or a placeholder if a notebook does."""
    part = getattr(part, "func", part)
    functions = (
        [part] if inspect.isfunction(part) else filter(inspect.isfunction, getattr(part, "__dict__", {}).values())
    )
    path = Path(next((function.__code__.co_filename for function in functions), ""))
    if not path.is_file() or path.parent.name.startswith("ipykernel_"):
        return "FILE_WITH_YOUR_CODE"
    return path.relative_to(Path.cwd()).as_posix() if path.is_relative_to(Path.cwd()) else path.name


def _described(settings: dict[str, Any]) -> Iterator[dict[str, Any]]:
    for value in map(settings.get, _OWN_SETTINGS):
        yield from (each for each in (value if isinstance(value, list) else [value]) if isinstance(each, dict))


# --- JSON to settings ---


def config_of(recipe: Recipe, code: Iterable[Any] = (), *, anyway: bool = False) -> SimConfig:
    """Return the settings of a recipe. `code` has the user's functions and classes.

    Raises OtherCode if the code differs from that of the recipe, unless `anyway` is set. Raises BadSetting.
    """
    simulator = _simulator_for(recipe.settings.get("program"))
    if not anyway and (made := recipe.code.partition("+")[0]) != simulator:
        raise OtherCode(
            f"the code differs: this result was made by the simulator {made[:40]}, and this one is {simulator}. "
            "Install the version that made it, or give `anyway=True` to see whether the result is still the same"
        )
    settings = {"no_script": False} | recipe.settings  # A recipe lists defaults too, which nobody has given.
    for former in _FORMER_NAMES.keys() & settings.keys():
        name = _FORMER_NAMES[former]
        settings[name] = agreed(name, settings.get(name), settings.pop(former))
    if settings.pop("share_maps", False):
        raise OtherCode("this result was made with maps that are shared with Redis. Only 0.12.0 can repeat it")
    if settings.get("program"):
        settings.pop("operations", None)  # A program makes its own calls, whichever default the recipe lists.
    given = list(code)
    for name in _OWN_SETTINGS:
        value = settings.get(name)
        if isinstance(value, list):
            settings[name] = [
                kind for each in value for kind in (ALL if each == "all" else [_find(each, given, anyway)])
            ]
        elif value is not None:
            settings[name] = _find(value, given, anyway)
    return SimConfig().but(**settings)


class _Part(msgspec.Struct):
    name: str
    code: str
    keywords: dict[str, Any] | None = msgspec.field(name="with", default=None)
    trace: str | None = None
    file: str | None = None


def _find(described: object, given: list[Any], anyway: bool) -> Any:
    """Return the function, class or trace that a recipe describes."""
    try:
        part = msgspec.convert(described, _Part)
        found: list[Any] = [each for each in given if name_of(each) == part.name]
        if part.trace is not None:
            found = found or [CacheTrace(part.trace, **part.keywords or {})]
        elif part.file is None:
            found = [_INCLUDED_PARTS[part.name]]
    except (msgspec.ValidationError, TypeError, KeyError) as problem:
        raise BadSetting(f"the recipe is damaged: {described!r:.80}: {problem}") from None
    if part.trace is None and part.keywords is not None:
        found = [partial(each, **part.keywords) for each in found]
    if not found:
        raise BadSetting(
            f"this result needs your {part.name[:80]}. Name the file that defines it: --code {part.file!s:.200}. In "
            "Python, give it in the list `code`"
        )
    same = [each for each in found if source_digest(each) == part.code]
    if not same and not anyway:
        raise OtherCode(
            f"the code differs: {part.name[:80]} is not the one that made this result. Use that one, or give "
            "`anyway=True` to see whether the result is still the same"
        )
    return (same or found)[0]
