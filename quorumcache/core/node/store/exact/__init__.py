"""The state that a node needs for compare-and-set: votes, locks, and the records of deleted keys (§17)."""
