"""A node's life beyond single requests: its start, its background jobs, and changes of the cluster's members."""

from quorumcache.core.node.lifecycle.lifecycle import Event, Lifecycle

__all__ = ["Event", "Lifecycle"]
