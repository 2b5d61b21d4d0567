"""Loads scenarios: named settings from the TOML files in sim/protocol/scenarios/, or from any other TOML file.

A scenario has a `story` (a short description) and any settings of `SimConfig`. All other settings keep their defaults.
Each script is a scenario too.
"""

import tomllib
from pathlib import Path
from typing import Final

from quorumcache.files.text_file import NotText, lookalike_hint, read_text
from sim.protocol.settings import SCRIPT_NEEDS, BadSetting, SimConfig

_HERE: Final = Path(__file__).with_name("scenarios")
_CHARS_MAX: Final = 1 << 20
#: The scenarios that need no knowledge of the protocol, from the simplest on.
FOR_USERS: Final = (
    "first",
    "rack",
    "zones",
    "regions",
    "rolling_restart",
    "out_of_step",
    "full_disks",
    "exact",
    "transactions",
)


def names() -> list[str]:
    """Return the names of the scenarios that come with the simulator."""
    return sorted([*SCRIPT_NEEDS, *(path.stem for path in _HERE.glob("*.toml"))])


def load(name: str, base: SimConfig | None = None) -> SimConfig:
    """Return the settings of a scenario. `name` is its name, or the path of its file. Raises BadSetting."""
    if name in SCRIPT_NEEDS:
        return (base or SimConfig()).but(**SCRIPT_NEEDS[name].settings)
    path = _HERE / f"{name}.toml"
    if name not in names():
        path = Path(name)
        if path.suffix != ".toml":
            raise BadSetting(
                f"there is no scenario {name[:80]!r}; choose from {', '.join(names())}, or give a .toml file"
            )
    return parse(_read(path), str(path.name), base)


def story(name: str) -> str:
    """Return the description of a scenario that comes with the simulator."""
    if name in SCRIPT_NEEDS:
        return SCRIPT_NEEDS[name].story
    return str(tomllib.loads(_read(_HERE / f"{name}.toml"))["story"])


def parse(text: str, where: str, base: SimConfig | None = None) -> SimConfig:
    """Return the settings in a scenario file's text. `where` names the file in errors."""
    try:
        fields = tomllib.loads(text)
    except (ValueError, RecursionError) as problem:
        raise BadSetting(f"{where}: not valid TOML: {problem}{lookalike_hint(text)}") from None
    if not isinstance(fields.pop("story", None), str):
        raise BadSetting(f"{where}: a scenario needs a story: a short description, as a string")
    try:
        return (base or SimConfig()).but(**fields)
    except BadSetting as problem:
        # The file has keywords, so a command must not print options in their place.
        raise BadSetting(f"{where}: {str(problem).replace('`', '')}") from None


def _read(path: Path) -> str:
    try:
        return read_text(path, _CHARS_MAX)
    except FileNotFoundError:
        raise BadSetting(f"{path}: no such file") from None
    except (OSError, NotText) as problem:
        raise BadSetting(f"{path}: cannot be read: {problem}") from None
