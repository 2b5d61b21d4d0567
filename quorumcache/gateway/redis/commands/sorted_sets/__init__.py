"""The commands of sorted sets. An import registers them."""

from quorumcache.gateway.redis.commands.sorted_sets import algebra, members, ranges

__all__ = ["algebra", "members", "ranges"]
