"""Tells a client's core which nodes speak a protocol, where no session does that."""

from __future__ import annotations

from collections.abc import Collection

from quorumcache.core.client.context import ClientContext
from quorumcache.version import PROTOCOL


def set_speakers(core: ClientContext, protocol: int, nodes: Collection[int]) -> None:
    """Let only `nodes` speak `protocol`. The other versions stay as they are."""
    for node in range(len(core.configuration.nodes)):
        others = {each for each in range(1, PROTOCOL + 1) if each != protocol and core.speaks(node, each)}
        core.protocols[node] = others | {protocol} if node in nodes else others
