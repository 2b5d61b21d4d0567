"""The node's answers for counters, sets, maps and siblings, whose parts (*fields*) change separately (§6)."""
