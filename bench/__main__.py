"""Runs the measurement behind a figure of the manual: `python -m bench NAME [OPTIONS]`. Without a name, list them."""

import ast
import runpy
import sys
from pathlib import Path

_HELPERS = ("__init__", "__main__", "calls", "cluster", "delays", "gateway", "load", "peers", "policies")


def main() -> int:
    paths = {path.stem: path for path in sorted(Path(__file__).parent.glob("*.py")) if path.stem not in _HELPERS}
    name = sys.argv[1] if len(sys.argv) > 1 else "--help"
    if name in paths:
        del sys.argv[1]
        runpy.run_module(f"bench.{name}", run_name="__main__", alter_sys=True)
        return 0
    asks_for_help = name in ("-h", "--help")
    out = sys.stdout if asks_for_help else sys.stderr
    print("usage: python -m bench NAME [OPTIONS], or NAME --help. The names are:\n", file=out)
    for each, path in paths.items():
        summary = (ast.get_docstring(ast.parse(path.read_text(encoding="utf-8"))) or "").partition("\n")[0]
        print(f"  {each:<12}{summary}", file=out)
    return 0 if asks_for_help else 2


if __name__ == "__main__":
    sys.exit(main())
