"""For programs/ and product/: simulated processes and sockets, on which the real clients and nodes run."""
