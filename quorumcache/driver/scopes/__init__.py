"""Scopes: the reads that a block remembers, and the writes that it defers."""
