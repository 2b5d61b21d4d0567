"""Runs a lone call in its caller's thread, without an event loop."""
