"""The node's answers to compare-and-set, the only way to change a key of an exact namespace (§17)."""
