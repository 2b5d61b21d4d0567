"""For programs/, lab/ and product/: simulated processes and sockets, on which the real clients and nodes run."""
