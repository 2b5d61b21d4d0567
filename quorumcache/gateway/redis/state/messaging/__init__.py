"""Messages other than replies: published messages, keyspace events and invalidations (docs/redis-messages.md)."""
