"""Restarts a node without its state, and runs its recovery."""

from collections.abc import Callable
from typing import Any

from quorumcache.core import messages as m
from quorumcache.core.node.upkeep.recovery import Recovery
from tests.support.batches import SECOND_US
from tests.support.cluster import Cluster, configuration_of, slot

OP_TIME_US = 5 * SECOND_US
Tamper = Callable[[int, m.Request, m.Reply], m.Reply | None]


class Restart:
    """A cluster whose node 0 restarts without state. `run` lets the recovery work for some time."""

    def __init__(
        self, f: int = 1, *, shards: int = 1, fill: Callable[[Cluster], None] | None = None, **changes: Any
    ) -> None:
        self.cluster = Cluster(configuration=configuration_of(f, shards=shards, **changes))
        if fill is not None:
            fill(self.cluster)
        self.node = self.cluster.start(0)
        self.recovery = Recovery(self.node, self.cluster.now_us, first_id=0)
        self.asked: list[tuple[int, m.Request]] = []
        self.tamper: Tamper = lambda node, request, reply: reply

    def step(self) -> None:
        """Wake the recovery, and deliver messages until none is left to send."""
        self.recovery.wake(self.cluster.now_us)
        while self.recovery.outbox:
            sent, self.recovery.outbox = self.recovery.outbox, []
            for peers, request in sent:
                for peer in peers:
                    self.asked.append((peer, request))
                    reply = self.cluster.answer(peer, request)
                    reply = None if reply is None else self.tamper(peer, request, reply)
                    if reply is not None:
                        self.recovery.receive(peer, reply, self.cluster.now_us)

    def run(self, until_us: int = 60 * SECOND_US) -> None:
        end_us = self.cluster.now_us + until_us
        while not self.recovery.finished and self.cluster.now_us < end_us:
            self.step()
            self.cluster.now_us = max(self.cluster.now_us + 1, min(self.recovery.deadline_us, end_us))

    def value(self, key: str = "k") -> bytes | None:
        held = self.node.slots.current.get(slot(key))
        return None if held is None else held.salted[16:]
