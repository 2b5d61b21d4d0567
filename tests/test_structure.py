"""Rules for the source as a whole, beyond the order of folders that import-linter checks."""

from __future__ import annotations

import ast
from collections import defaultdict
from pathlib import Path

import grimp
import networkx

ROOT = Path(__file__).resolve().parent.parent
PACKAGES = ("quorumcache", "sim")


def test_files_import_each_other_only_in_known_pairs() -> None:
    """Only two import cycles are allowed. In each, a container and its members need each other's types."""
    imports = grimp.build_graph(*PACKAGES, cache_dir=None)
    graph = networkx.DiGraph({name: imports.find_modules_directly_imported_by(name) for name in imports.modules})
    assert sorted(sorted(circle) for circle in networkx.strongly_connected_components(graph) if len(circle) > 1) == [
        ["quorumcache.gateway.redis.connection", "quorumcache.gateway.redis.server"],
        ["quorumcache.gateway.redis.state.session", "quorumcache.gateway.redis.state.shared"],
    ]


def test_no_two_constants_share_a_name_but_not_a_value() -> None:
    places: dict[str, dict[str, str]] = defaultdict(dict)  # name -> value -> file
    for path in (path for package in PACKAGES for path in (ROOT / package).rglob("*.py")):
        for statement in ast.parse(path.read_text(encoding="utf-8")).body:
            match statement:
                case ast.AnnAssign(ast.Name(name), value=value) | ast.Assign([ast.Name(name)], value):
                    if value and name.isupper() and len(name) > 2:  # Shorter names are type variables.
                        places[name][ast.unparse(value)] = str(path.relative_to(ROOT))
    assert {name: list(files.values()) for name, files in places.items() if len(files) > 1} == {}
