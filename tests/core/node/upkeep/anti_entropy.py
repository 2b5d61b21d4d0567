"""Checks whether nodes hold the same entries."""

from quorumcache.core.node.handlers.reports import sum_of
from quorumcache.core.node.node import Node


def agree(one: Node, other: Node) -> bool:
    return all(
        sum_of(one.slots, a) == sum_of(other.slots, b)
        for a, b in zip(one.slots.shards, other.slots.shards, strict=True)
    )
