"""A node's background work: it compares its data with its peers, recovers, and moves to the next epoch."""
