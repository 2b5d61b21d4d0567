"""Translates between network addresses, which never change, and the indices that a configuration gives its nodes.

A node can have another index in each configuration. Messages and the core use these indices. A `Port` is the network as
one process sees it, with the indices of its own configuration.
"""

from collections.abc import Callable
from typing import Any, Final

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from sim.protocol.world.network import Network

#: If a process's configuration does not name a node, the node appears as FOREIGN + its address.
FOREIGN: Final = 100_000


class Directory:
    """The address of each node by its key, and the key by its address."""

    def __init__(self, keys: list[bytes]) -> None:
        self.addresses = {key: address for address, key in enumerate(keys)}
        self.keys = keys

    def address_in(self, configuration: Configuration, place: int) -> int:
        """Return the address of the node with the index `place`, or -1 if there is none."""
        nodes = configuration.nodes
        return self.addresses[nodes[place].key] if 0 <= place < len(nodes) else -1

    def place_in(self, configuration: Configuration, address: int) -> int:
        """Return the index of the process at `address` in a configuration, or -1 if it has none."""
        info = configuration.node_by_key(self.keys[address]) if address < len(self.keys) else None
        return -1 if info is None else info.index


class Port:
    """The network as one process sees it.

    - Nodes of `configuration` have their index in it.
    - Other nodes have the number FOREIGN + address.
    - All other processes have their address, which is above those of the nodes.
    """

    def __init__(self, network: Network, directory: Directory, address: int, configuration: Configuration) -> None:
        self.configuration = configuration
        self.directory = directory
        self.address = address
        #: The address of the current message's sender.
        self.source = -1
        self._network = network
        self._receive: Callable[[int, Any], None] = lambda _source, _message: None

    def attach(self, _process: int, receive: Callable[[int, Any], None]) -> None:
        """Call `receive(sender, message)` for each message to this process."""
        self._receive = receive
        self._network.attach(self.address, self._deliver)

    def _deliver(self, source: int, message: Any) -> None:
        self.source = source
        seen = source
        if source < len(self.directory.keys):
            seen = self.directory.place_in(self.configuration, source)
            if seen < 0:
                seen = FOREIGN + source
        self._receive(seen, message)

    def send(self, _source: int, target: int, message: m.Request | m.Reply, extra_us: int = 0) -> None:
        """Send a message. Do nothing if the configuration has no such node."""
        if target >= FOREIGN:
            address = target - FOREIGN
        elif target >= len(self.directory.keys):
            address = target
        else:
            address = self.directory.address_in(self.configuration, target)
        if address >= 0:
            self._network.send(self.address, address, message, extra_us)

    def send_in(self, configuration: Configuration, place: int, message: m.Request | m.Reply) -> None:
        """Send a message to the node with the index `place` in another configuration."""
        address = self.directory.address_in(configuration, place)
        if address >= 0:
            self._network.send(self.address, address, message)

    def sender_in(self, configuration: Configuration) -> int:
        """Return the index of the current message's sender in a configuration, or -1 if it has none."""
        return self.directory.place_in(configuration, self.source)

    def key_of(self, seen: int) -> bytes | None:
        """Return the key of the node that this process sees as `seen`, or None if it is not a node."""
        if seen >= FOREIGN:
            return self.directory.keys[seen - FOREIGN]
        if seen < len(self.configuration.nodes):
            return self.configuration.nodes[seen].key
        return None
