"""Signed testimonies of the keys in tests/support/cluster.py."""

from typing import Any

from quorumcache.core import testimony as t
from tests.support.cluster import START_US, configuration_of, key_of


def claim(witness: str, node: int | None = 2, *, at_us: int = START_US, process: int = 0, **more: Any) -> t.Testimony:
    """Return the testimony of `witness`, such as "w1" or "node 0", that `node` forged 5 entries."""
    lies = [] if node is None else [t.Accusation(key_of(f"node {node}").public, t.FORGED_ENTRY, at_us, 5)]
    return t.Testimony(key_of(witness).public, process, at_us, lies, **more)


def signed_claim(witness: str, node: int | None = 2, **more: Any) -> bytes:
    """Return the same as `claim`, signed by `witness`."""
    return t.sign_testimony(configuration_of(), claim(witness, node, **more), key_of(witness).sign)
