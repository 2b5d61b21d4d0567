"""Decides which entries leave a node: the reaper removes those that have ended, and the evictor makes room."""
