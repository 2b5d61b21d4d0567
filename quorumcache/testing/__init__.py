"""Tools for users' own tests: local clusters, pytest fixtures, and nodes that lie."""

from importlib import import_module
from typing import TYPE_CHECKING, Any, Final

if TYPE_CHECKING:
    from quorumcache.testing.byzantine import run_liar
    from quorumcache.testing.calls import Call, steady
    from quorumcache.testing.local import LocalCluster
    from quorumcache.testing.merge_rules import check_merge
    from quorumcache.testing.recording import Played

__all__ = ["Call", "LocalCluster", "Played", "check_merge", "run_liar", "steady"]

# Import each name when it is used, because the simulator uses this package and needs no sockets.
_MODULES: Final = {
    "Call": "calls",
    "steady": "calls",
    "LocalCluster": "local",
    "check_merge": "merge_rules",
    "Played": "recording",
    "run_liar": "byzantine",
}


if not TYPE_CHECKING:  # A type checker would accept any misspelt name.

    def __getattr__(name: str) -> Any:
        if name not in _MODULES:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{_MODULES[name]}"), name)
