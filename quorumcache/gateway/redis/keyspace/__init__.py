"""The keys of exact databases as atomic commands see them. Nothing here does IO: execution/ loads and commits."""
