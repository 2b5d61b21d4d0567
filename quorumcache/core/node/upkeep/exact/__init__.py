"""Repair and recovery of the keys that change by compare-and-set, if a node has missed or lost them (§17)."""
