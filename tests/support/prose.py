"""Checks the texts of the project: docstrings, comments, messages, Markdown pages and notebooks.

    python -m tests.support.prose [FILE ...]

It finds names of source files that do not exist. `make check` runs it on all files.
"""

import ast
import io
import json
import re
import sys
import tokenize
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
FOLDERS: Final = ("quorumcache", "sim", "tests", "bench", "fuzz", "docs", "notebooks")
#: Files that the reader of an example makes.
READERS_FILES: Final = ("hello.py", "liar.py")


def findings(text: str) -> Iterator[str]:
    """Yield one line for each missing file that a text names."""
    for name in re.findall(r"(?<![\w/*.-])\w[\w/]*\.py\b", text):
        if name not in READERS_FILES and f"/{name}\n" not in _file_names():
            yield f"there is no file {name}"


def texts_of(path: Path) -> Iterator[tuple[int, str]]:
    """Yield each text of a file with its line, or with its cell in a notebook."""
    source = path.read_text(encoding="utf-8")
    if path.suffix == ".py":
        yield from _strings(source, with_messages=not path.resolve().is_relative_to(ROOT / "tests"))
        yield from _comments(source)
    elif path.suffix == ".ipynb":
        cells = enumerate(json.loads(source)["cells"], 1)
        yield from ((number, "".join(cell["source"])) for number, cell in cells if cell["cell_type"] == "markdown")
    else:
        prose = re.sub(r"(?s)```.*?```", lambda code: "\n" * code[0].count("\n"), source)
        yield from enumerate(prose.splitlines(), 1)


def _strings(source: str, *, with_messages: bool) -> Iterator[tuple[int, str]]:
    """Yield the docstrings, and with `with_messages` all strings of one line too."""
    for node in ast.walk(ast.parse(source)):
        match node:
            case ast.Expr(ast.Constant(str(text))):
                yield node.lineno, text
            case ast.Constant(str(text)) if with_messages and " " in text and "\n" not in text:
                yield node.lineno, text


def _comments(source: str) -> Iterator[tuple[int, str]]:
    """Yield the comments. Whole lines that follow each other are one comment."""
    by_last_line: dict[int, str] = {}
    for token in tokenize.generate_tokens(io.StringIO(source).readline):
        if token.type == tokenize.COMMENT:
            line = token.start[0]
            above = by_last_line.pop(line - 1, "") if token.line.lstrip().startswith("#") else ""
            by_last_line[line] = f"{above}\n{token.string.lstrip('#: ')}"
    yield from by_last_line.items()


def _files() -> list[Path]:
    below = (path for folder in FOLDERS for path in (ROOT / folder).rglob("*"))
    return sorted(path for path in (*ROOT.glob("*.md"), *below) if path.suffix in (".py", ".md", ".ipynb"))


@cache
def _file_names() -> str:
    return "".join(f"{path.as_posix()}\n" for path in _files())


def main(names: list[str]) -> int:
    """Print the findings in the named files, or in all files. Return 1 if there are any."""
    paths = [Path(name) for name in names] or _files()
    found = {(path, line, advice) for path in paths for line, text in texts_of(path) for advice in findings(text)}
    for path, line, advice in sorted(found):
        print(f"{path}:{line}: {advice}")
    print(f"{len(found)} findings in the texts of {len(paths)} files")
    return 1 if found else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
