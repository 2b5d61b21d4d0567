"""Decides whether a new cluster shares its maps and sets with Redis.

Gateways move a shared map or set to the exact namespace, and readers prefer what they find there. So the key has the
weaker rights of both places.
"""

from __future__ import annotations

from dataclasses import replace

from quorumcache.core.config.model import Configuration


def with_sharing(first: Configuration, share_maps: bool | None = None) -> Configuration:
    """Return a new cluster's configuration. By default, it shares maps and sets only if that gives nobody a right."""
    is_shared = not first.sharing_risk if share_maps is None else share_maps
    return first if is_shared else replace(first, separate_maps=True)
