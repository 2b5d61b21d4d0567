"""Messages other than replies: published messages, keyspace events and invalidations.

See docs/reference/redis-gateway.md.
"""
