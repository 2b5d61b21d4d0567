"""Checks two rules of the source for `make check`. With `--list`, it prints each long condition."""

from __future__ import annotations

import ast
import sys
from pathlib import Path

SOURCE = Path(__file__).parents[2] / "quorumcache"
#: The most conditions of three or more terms in 1,000 lines of these folders.
LONG_CONDITIONS_MAX = 6.7
FOLDERS = ("core/client", "core/node")
#: The engine, its two parts, and the driver that takes its place in a blocking caller's thread.
OWNERS_OF_CORE = {
    *(f"driver/runtime/{name}.py" for name in ("engine", "handlers", "knowledge")),
    "client/sync/driver.py",
}


def terms_count(node: ast.AST) -> int:
    """Return the number of terms that `and`, `or` and `not` join in an expression."""
    if isinstance(node, ast.UnaryOp) and isinstance(node.op, ast.Not):
        return terms_count(node.operand)
    return sum(map(terms_count, node.values)) if isinstance(node, ast.BoolOp) else 1


def long_conditions(node: ast.AST) -> list[ast.BoolOp]:
    """Return the outermost conditions of three or more terms."""
    if isinstance(node, ast.BoolOp) and terms_count(node) >= 3:
        return [node]
    return [found for child in ast.iter_child_nodes(node) for found in long_conditions(child)]


def reaches_core(text: str) -> bool:
    """Return whether source code uses an engine's core."""
    return "._core" in text and any(getattr(node, "attr", "") == "_core" for node in ast.walk(ast.parse(text)))


def main() -> int:
    texts = {path.relative_to(SOURCE).as_posix(): path.read_text() for path in sorted(SOURCE.rglob("*.py"))}
    intruders = [name for name, text in texts.items() if name not in OWNERS_OF_CORE and reaches_core(text)]
    for name in intruders:
        print(f"{name} reaches into the client's core: give Engine.submit a request, or ask Engine.knowledge")
    counted = {name: text for name, text in texts.items() if name.startswith(FOLDERS)}
    found = [(name, each) for name, text in counted.items() for each in long_conditions(ast.parse(text))]
    for name, each in found if "--list" in sys.argv else ():
        print(f"{name}:{each.lineno}: {ast.unparse(each)}")
    rate = 1000 * len(found) / sum(text.count("\n") for text in counted.values())
    print(f"{rate:.2f} long conditions in 1,000 lines of {' and '.join(FOLDERS)}")
    if rate > LONG_CONDITIONS_MAX:
        print(f"At most {LONG_CONDITIONS_MAX:g} are allowed. Name some: python -m tests.support.structure --list")
    return int(bool(intruders) or rate > LONG_CONDITIONS_MAX)


if __name__ == "__main__":
    sys.exit(main())
