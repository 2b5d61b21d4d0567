"""Merkle paths of a batch: asking for all of them hashes the tree once, so a recovering peer cannot stall a node."""

import random
from typing import Any

import pytest

from quorumcache.core import merkle


def counted(monkeypatch: pytest.MonkeyPatch) -> list[None]:
    """Return a list that grows by one with each hash of an inner node from this call on."""
    hashed: list[None] = []
    real = merkle._parent_of

    def counting(*args: Any, **kwargs: Any) -> Any:
        hashed.append(None)
        return real(*args, **kwargs)

    monkeypatch.setattr(merkle, "_parent_of", counting)
    return hashed


def test_all_paths_of_a_batch_cost_one_tree(monkeypatch: pytest.MonkeyPatch) -> None:
    leaves = random.Random(7).randbytes(32 * 1024)
    hashed = counted(monkeypatch)
    paths = [merkle.path_of(leaves, position) for position in range(1024)]
    assert len(hashed) == 1023
    monkeypatch.undo()
    root = merkle.root_of(leaves)
    for position, path in enumerate(paths):
        leaf = leaves[32 * position : 32 * position + 32]
        assert merkle.root_from_path(leaf, position, 1024, path) == root


def test_a_single_path_does_not_hash_the_whole_tree(monkeypatch: pytest.MonkeyPatch) -> None:
    """A report that names one entry of each of many batches does not hash a whole tree for each of them."""
    leaves = random.Random(8).randbytes(32 * 1024)
    upper = merkle.upper_of(leaves)
    hashed = counted(monkeypatch)
    for position in range(1024):
        merkle.path_in(leaves, upper, position)
    assert len(hashed) == 6 * 1024
