"""Stops and starts nodes, and mends links. Drawn faults and named faults both act through this class."""

from collections.abc import Iterable

from sim.protocol.engine.cluster import Cluster
from sim.protocol.world.nodes import NodeProcess


class Outages:
    """In an experiment, clients notice an outage as real ones do: sockets close, and requests are sent again.

    A search for bugs tells them nothing, because the protocol has to be safe without such news.
    """

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._clients = cluster.clients if cluster.config.is_experiment or cluster.config.own_faults else []
        for client in self._clients:
            client.keeps_requests = True

    def kill(self, node: NodeProcess) -> None:
        """End the process of `node`. Its stored data stays."""
        node.crash()
        self._show(node)

    def wipe(self, node: NodeProcess, choice: int | None = None) -> None:
        """End the process of `node`, and delete its data. With `choice`, perhaps only its last writes are lost."""
        if choice is None:
            node.forget()
        else:
            node.wipe(choice)
        self._show(node)

    def restart(self, node: NodeProcess) -> None:
        """Start `node` with the data that it has left, unless it runs."""
        if node.down:
            node.restart(wipe=node.wiped)
            self._show(node)
            self.reconnect([node])

    def mend(self, pairs: list[tuple[int, int]]) -> None:
        """End a cut of these directed edges."""
        self._cluster.network.mend(pairs)
        for client in self._clients:
            ends = {end for pair in pairs if client.address in pair for end in pair}
            client.send_again({node.key.public for node in self._cluster.nodes if node.number in ends})

    def reconnect(self, nodes: Iterable[NodeProcess]) -> None:
        """Let the clients repeat their open requests to `nodes`."""
        keys = {node.key.public for node in nodes}
        for client in self._clients:
            client.send_again(keys)

    def _show(self, node: NodeProcess) -> None:
        for client in self._clients:
            client.note_process(node.key.public, is_running=not node.down)
