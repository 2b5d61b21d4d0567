"""Checks the structure and the names of the source for `make check`. With `--list`, it prints each long condition."""

from __future__ import annotations

import ast
import re
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).parents[2]
SOURCE = ROOT / "quorumcache"
#: The most conditions of three or more terms in 1,000 lines of these folders.
LONG_CONDITIONS_MAX = 6.7
FOLDERS = ("core/client", "core/node")
#: The engine, its two parts, and the driver that takes its place in a blocking caller's thread.
OWNERS_OF_CORE = {
    *(f"driver/runtime/{name}.py" for name in ("engine", "handlers", "knowledge")),
    "client/sync/driver.py",
}
#: The most modules directly in a folder.
LOOSE_MAX = {
    "quorumcache/core/node": 10,
    "quorumcache/core/node/store": 20,
    "quorumcache/core/node/upkeep": 20,
    "sim/product": 8,
}
#: Private words for which a usual one exists. No module or class has one in its name.
RETIRED_WORDS = {*"line rota door grave graveyard buried wear home homes lives patience".split()}  # noqa: SIM905
#: The most names that two classes of the product share. No name has three.
SHARED_NAMES_MAX = 20
CODE_WORDS_MAX = 15


def naming_findings(root: Path) -> Iterator[str]:
    """Yield one line of advice for each name or folder under `root` that would make the code harder to follow."""
    paths = sorted(path for package in ("quorumcache", "sim") for path in (root / package).rglob("*.py"))
    texts = {path.relative_to(root): path.read_text(encoding="utf-8") for path in paths}
    product = {path: text for path, text in texts.items() if path.parts[0] == "quorumcache"}
    for folder, most in LOOSE_MAX.items():
        if sum(path.parent == Path(folder) and path.stem != "__init__" for path in texts) > most:
            yield f"{folder}/ has more than {most} modules: put some into a folder"
    for path, text in texts.items():
        if path.parts[1] == "core" and path.stem.startswith("exact_"):
            yield f"{path} belongs into a folder exact/"
        if re.search(r"\bas fault\b", text):
            yield f"{path} calls an exception a fault: write `as error`, because a fault happens to a node"
    classes = Counter(name for text in product.values() for name in re.findall(r"(?m)^class ([A-Z]\w*)", text))
    for name in (*(path.stem for path in product), *classes):
        if RETIRED_WORDS.intersection(word.lower() for word in re.findall(r"[A-Z]?[a-z]+", name)):
            yield f"{name} has a word that a newcomer would have to look up: take the usual one"
    shared = sorted(name for name, count in classes.items() if count > 1)
    yield from (
        f"{classes[name]} classes are called {name}: put a subject in front" for name in shared if classes[name] > 2
    )
    if len(shared) > SHARED_NAMES_MAX:
        yield f"more than {SHARED_NAMES_MAX} class names are used twice: {', '.join(shared)}"
    for folder in (path.parts[1] for path in product if path.parts[2:] == ("__init__.py",)):
        if not (root / "tests" / folder).is_dir():
            yield f"the tests of quorumcache/{folder}/ belong into tests/{folder}/"
    glossary = (root / "docs/internals/glossary.md").read_text(encoding="utf-8")
    if glossary.partition("## Words of the code")[2].count("\n| `") > CODE_WORDS_MAX:
        yield f'"Words of the code" in the glossary has more than {CODE_WORDS_MAX} rows: use the term in the code'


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
    for finding in (findings := list(naming_findings(ROOT))):
        print(finding)
    return int(bool(intruders or findings) or rate > LONG_CONDITIONS_MAX)


if __name__ == "__main__":
    sys.exit(main())
