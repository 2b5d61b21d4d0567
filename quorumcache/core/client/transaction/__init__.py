"""Transactions: changes of several exact slots in one atomic step (protocol 18)."""
