"""The state of counters, sets, maps and siblings, which a node stores as separate parts, their *fields* (§6)."""
