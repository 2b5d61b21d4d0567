"""The simulated world: virtual time, network, disks, nodes and clients."""
