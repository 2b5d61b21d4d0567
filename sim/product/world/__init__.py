"""The simulated machines on which the real clients, gateways and nodes run: processes, network and disks."""
