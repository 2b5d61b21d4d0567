"""Injects faults into the nodes and the network of a local cluster, and notes them in its history."""

import asyncio
import signal
from collections.abc import Sequence
from typing import Final

from quorumcache.errors import QuorumCacheError
from quorumcache.telemetry.node_status import NodeStatus
from quorumcache.testing.byzantine import LIES
from quorumcache.testing.display import fault_sentence
from quorumcache.testing.local_clients import LocalClients
from quorumcache.testing.local_nodes import LocalNodes
from quorumcache.testing.network import Network
from quorumcache.testing.node_handles import ProcessNode
from quorumcache.testing.playback import carry_out, watch_accusations
from quorumcache.testing.recording import Recording
from quorumcache.testing.timeline import (
    STOPPING,
    LinkEnds,
    LinkEvent,
    LinkFault,
    LinkSpan,
    Span,
    is_healing,
    parse_faults,
)
from quorumcache.testing.untold_lies import warn_of_untold

LIE_NAMES: Final = [lie.name for lie in LIES]


class LocalFaults:
    """The faults of one cluster. Only if it `is_live` does `recording` get them."""

    def __init__(
        self,
        nodes: LocalNodes,
        network: Network,
        clients: LocalClients,
        ends: LinkEnds,
        recording: Recording,
        *,
        is_live: bool,
    ) -> None:
        self.recording = recording
        self._nodes = nodes
        self._network = network
        self._clients = clients
        self._ends = ends
        self._is_live = is_live
        self._watches: list[asyncio.Task[None]] = []
        #: By node: the lie that a fault has given it, and how many lies it had told before.
        self._lying: dict[int, tuple[str, int]] = {}
        #: The lies that have ended without being told, and have had no warning yet.
        self._untold: list[tuple[int, str]] = []

    def begin_recording(self, recording: Recording) -> None:
        """Begin the history of a live cluster, whose nodes run now."""
        self.recording = recording
        for node, lie in self._nodes.liars.items():
            self.recording.spans.begin(0, "lie", node, lie)
        for node in self._nodes.running:
            self._watches.append(asyncio.create_task(watch_accusations(node, self, self.recording)))

    def end_recording(self) -> None:
        """End all faults in the history, and stop asking for accusations."""
        self.recording.spans.heal(self.recording.now_us(), range(self._ends.nodes))
        for span in self.recording.lasting_links():
            span.end_us = self.recording.now_us()
        while self._watches:
            self._watches.pop().cancel()

    def present(self) -> list[str]:
        """Return the sentences of the faults that last."""
        if self._is_live:
            spans: list[Span | LinkSpan] = [*self.recording.spans.lasting(), *self.recording.lasting_links()]
            return [fault_sentence(*span.row(0)[2:]) for span in spans]
        lies = [f"let n{node} lie {lie}" for node, lie in self._nodes.behaviours.items() if lie != "honest"]
        paused = [
            node for node, each in self._nodes.running.items() if isinstance(each, ProcessNode) and each.is_paused
        ]
        return [*lies, *(f"pause n{node}" for node in paused)]

    async def inject(self, faults: str) -> None:
        """Carry out sentences without times. Raises Misuse for a wrong one, and then changes nothing."""
        lasting = self.recording.spans.lasting()
        broken = [span.fault for span in self.recording.lasting_links()]
        ends = self._ends._replace(clients=self._clients.numbers)
        has_healed = False
        for event in parse_faults(faults, ends, LIE_NAMES, lasting, broken):
            heals = is_healing(event)
            if has_healed and not heals:
                await self._clients.let_reconnect()
            await carry_out(event, self, self.recording)
            has_healed = heals
        if has_healed:
            await self._clients.let_reconnect()

    async def kill(self, node: int | str) -> None:
        """See `LocalCluster.kill`."""
        await self._nodes.kill(self._nodes.number(node))
        self._note_end(node, "pause")
        self._note_fault(node, "kill")

    def pause(self, node: int | str) -> None:
        """See `LocalCluster.pause`."""
        self._nodes.process(node).send(signal.SIGSTOP)
        self._note_fault(node, "pause")

    def resume(self, node: int | str) -> None:
        """See `LocalCluster.resume`."""
        self._nodes.process(node).send(signal.SIGCONT)
        self._note_end(node, "pause")

    async def restart(self, node: int | str) -> None:
        """See `LocalCluster.restart`."""
        node = self._nodes.number(node)
        if node in self._nodes.running:
            self._note_end(node, "pause")
            self._note_fault(node, "kill")
            await self._nodes.stop(node)
        await self._nodes.start(node)
        self._note_end(node, *STOPPING)

    async def make_byzantine(self, node: int | str, behaviour: str) -> None:
        """See `LocalCluster.make_byzantine`."""
        await self._behave(self._nodes.number(node), behaviour)
        self._note_end(node, "lie")
        if behaviour != "honest":
            self._note_fault(node, "lie", behaviour)

    async def end_lies(self) -> None:
        """Count the lies that have lasted until the cluster's end."""
        for node in list(self._lying):
            await self._end_lie(node)

    def warn_of_untold_lies(self) -> None:
        """Warn of each lie that has ended without being told."""
        while self._untold:
            warn_of_untold(*self._untold.pop(0))

    # --- the events of a timeline: see `playback.Nodes` ---

    async def begin_fault(self, kind: str, node: int, lie: str) -> None:
        if kind == "cut":
            self._network.change(LinkFault.cut_off(f"n{node}"), begins=True)
        elif kind == "pause":
            self._nodes.process(node).send(signal.SIGSTOP)
        elif kind == "lie":
            await self._end_lie(node)
            self._lying[node] = lie, await self._nodes.lies_told(node)
            await self._behave(node, lie)
        else:
            await self._nodes.kill(node)
            if kind == "wipe":
                self._nodes.wipe(node)

    async def end_faults(self, spans: Sequence[Span]) -> None:
        down = [span.node for span in spans if span.kind in ("kill", "wipe")]
        for span in spans:
            if span.kind == "cut":
                self._network.change(LinkFault.cut_off(f"n{span.node}"), begins=False)
            elif span.kind == "pause":
                self._nodes.process(span.node).send(signal.SIGCONT)
        for node in (span.node for span in spans if span.kind == "lie"):
            self._nodes.behaviours[node] = "honest"
            if node not in down:
                await self._behave(node, "honest")
            await self._end_lie(node)
        async with asyncio.TaskGroup() as group:
            for node in set(down) - self._nodes.running.keys():
                group.create_task(self._nodes.start(node))

    def change_link(self, event: LinkEvent) -> None:
        self._network.change(event.fault, begins=event.begins)

    async def status_if_running(self, node: int) -> NodeStatus | None:
        running = self._nodes.running.get(node)
        if not isinstance(running, ProcessNode):
            return None
        try:
            return await running.status()
        except QuorumCacheError:
            was_stopped = self._nodes.running.get(node) is not running
            if was_stopped or self._is_live:  # A user may signal the processes of a live cluster.
                return None
            raise

    # --- inside ---

    async def _behave(self, node: int, behaviour: str) -> None:
        if not await self._nodes.behave(node, behaviour):
            await self.restart(node)

    async def _end_lie(self, node: int) -> None:
        if node in self._lying:
            lie, told_before = self._lying.pop(node)
            if await self._nodes.lies_told(node) == told_before:
                self._untold.append((node, lie))

    def _note_fault(self, node: int | str, kind: str, lie: str = "") -> None:
        if self._is_live:
            self.recording.spans.begin(self.recording.now_us(), kind, self._nodes.number(node), lie)

    def _note_end(self, node: int | str, *kinds: str) -> None:
        self.recording.spans.heal(self.recording.now_us(), [self._nodes.number(node)], *kinds)
