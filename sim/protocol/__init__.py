"""For researchers and our own tests: simulates the core's state machines, without the clients and servers."""
