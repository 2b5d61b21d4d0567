"""Atomic changes: compare-and-set and locks in namespaces of type exact, and conditional writes of plain keys."""
