"""Exhaustive searches: every run of a small cluster, within bounds."""
