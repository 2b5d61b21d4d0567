"""The control of load: how much a client sends, and when (§14b)."""
