"""Messages that are no replies: published messages, keyspace events and invalidations (docs/redis-messages.md)."""
