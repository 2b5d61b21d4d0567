"""The client of an agent. It sends its requests over a Unix socket, and `quorumcache/agent/` runs them."""
