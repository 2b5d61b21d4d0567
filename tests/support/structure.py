"""Checks for `make check` that only the engine uses the client's core."""

import ast
import sys
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "quorumcache"
#: The engine, its two parts, and the driver that takes its place in a blocking caller's thread.
OWNERS_OF_CORE = {
    *(f"driver/runtime/{name}.py" for name in ("engine", "handlers", "knowledge")),
    "driver/blocking/driver.py",
}


def reaches_core(text: str) -> bool:
    """Return whether source code uses an engine's core."""
    return "._core" in text and any(getattr(node, "attr", "") == "_core" for node in ast.walk(ast.parse(text)))


def main() -> int:
    texts = {path.relative_to(SOURCE).as_posix(): path.read_text() for path in sorted(SOURCE.rglob("*.py"))}
    intruders = [name for name, text in texts.items() if name not in OWNERS_OF_CORE and reaches_core(text)]
    for name in intruders:
        print(f"{name} reaches into the client's core: give Engine.submit a request, or ask Engine.knowledge")
    return int(bool(intruders))


if __name__ == "__main__":
    sys.exit(main())
