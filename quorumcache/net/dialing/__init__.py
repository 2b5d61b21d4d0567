"""The side that opens sessions with nodes."""
