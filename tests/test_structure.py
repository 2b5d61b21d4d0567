"""Rules for the source as a whole, beyond the order of folders that import-linter checks."""

from __future__ import annotations

import grimp
import networkx

PACKAGES = ("quorumcache", "sim")


def test_files_import_each_other_only_in_known_pairs() -> None:
    """Only two import cycles are allowed. In each, a container and its members need each other's types."""
    imports = grimp.build_graph(*PACKAGES, cache_dir=None)
    graph = networkx.DiGraph({name: imports.find_modules_directly_imported_by(name) for name in imports.modules})
    assert sorted(sorted(circle) for circle in networkx.strongly_connected_components(graph) if len(circle) > 1) == [
        ["quorumcache.gateway.redis.connection", "quorumcache.gateway.redis.server"],
        ["quorumcache.gateway.redis.state.session", "quorumcache.gateway.redis.state.shared"],
    ]
