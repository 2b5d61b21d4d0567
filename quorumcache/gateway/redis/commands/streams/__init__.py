"""The commands of streams and their consumer groups. An import registers them."""

from quorumcache.gateway.redis.commands.streams import entries, groups, info, pending, read

__all__ = ["entries", "groups", "info", "pending", "read"]
