"""A node takes at most 1 MiB for one key. This package stores larger values as a root with several pages."""
