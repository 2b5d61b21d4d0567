"""Rules for the source as a whole, beyond the order of folders that import-linter checks."""

import ast
import importlib
import inspect
import re
from pathlib import Path

import grimp
import networkx

from quorumcache.core.node.store.records import Shard

SOURCE = Path(__file__).parents[2] / "quorumcache"
PACKAGES = ("quorumcache", "sim")


def test_files_import_each_other_only_in_known_pairs() -> None:
    """Only two import cycles are allowed. In each, a container and its members need each other's types."""
    imports = grimp.build_graph(*PACKAGES, cache_dir=None)
    graph = networkx.DiGraph({name: imports.find_modules_directly_imported_by(name) for name in imports.modules})
    assert sorted(sorted(circle) for circle in networkx.strongly_connected_components(graph) if len(circle) > 1) == [
        ["quorumcache.gateway.redis.connection", "quorumcache.gateway.redis.server"],
        ["quorumcache.gateway.redis.state.session", "quorumcache.gateway.redis.state.shared"],
    ]


def test_only_the_owner_changes_floors() -> None:
    of_shard = {*Shard.__slots__} - {"number", "recovering", "slots", "sum"}
    writers = set()
    for path in (path for folder in ("core/node", "node", "storage") for path in (SOURCE / folder).rglob("*.py")):
        for part in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(part, ast.Attribute | ast.Subscript) and not isinstance(part.ctx, ast.Load):
                owner, _, name = ast.unparse(part.value if isinstance(part, ast.Subscript) else part).rpartition(".")
                if owner.endswith("floors") or (name in of_shard and owner not in ("", "self")):
                    writers.add(path.name)
    assert writers == {"floors.py"}


def test_each_signature_can_be_inspected() -> None:
    """Annotations are evaluated when a tool asks for them. Names from `if TYPE_CHECKING` do not exist then."""
    for name in sorted(grimp.build_graph(*PACKAGES, cache_dir=None).modules):
        if name.endswith("__main__"):
            continue
        module = importlib.import_module(name)
        for part in [each for each in vars(module).values() if getattr(each, "__module__", None) == name]:
            members = list(vars(part).values()) if isinstance(part, type) else [part]
            for function in filter(inspect.isfunction, members):
                assert isinstance(inspect.signature(function), inspect.Signature)


def test_operations_have_one_way_in() -> None:
    readers = {
        path.name
        for package in PACKAGES
        for path in (SOURCE.parent / package).rglob("*.py")
        if re.search(r"(?<!self)\._operations\b(?!.* = )", path.read_text(encoding="utf-8"))
    }
    assert readers == {"operations.py"}
