"""The actions that a script can use, and the processes that take part in it.

All actions are allowed by the protocol's model: at most f Byzantine nodes, an asynchronous network, crashes, and clocks
within their bounds.
"""

import random
from collections.abc import Iterable, Iterator
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration, amend
from quorumcache.core.model import Entry
from sim.base.record import OK, PENDING, Op
from sim.protocol.adversary.nodes import ByzantineNode
from sim.protocol.adversary.scripted_answers import Role
from sim.protocol.adversary.shared_knowledge import Proposal
from sim.protocol.checkers.base import describe
from sim.protocol.engine.administrators import Administrators
from sim.protocol.engine.cluster import Cluster
from sim.protocol.world.clients import ClientProcess
from sim.protocol.world.nodes import NodeProcess

#: The steps of a plan never use this lane of a client.
LANE: Final = 1000
_LOOK_US: Final = 500

Process = NodeProcess | ClientProcess


class Director:
    """One script in one run. The seed chooses the processes for these roles:

    - `forgetful`: a correct node that loses its state.
    - `keepers`: f correct nodes that have the entry in question.
    - `behind`: f correct nodes that miss it.
    - `liars`: f Byzantine nodes that follow `role`.
    - `writer` and `reader`: two clients.
    - `attacker`: a Byzantine writer.

    No other operation uses `slot`.
    """

    def __init__(self, cluster: Cluster, administrators: Administrators | None, slot: bytes) -> None:
        self._administrators = administrators
        self.cluster = cluster
        self.slot = slot
        self.draw: random.Random = cluster.world.random("drama")
        self.op_time_us = cluster.plan.op_time_us
        self.skew_us = cluster.plan.max_skew_us
        f = cluster.config.f
        correct = [node for node in cluster.nodes[: cluster.config.nodes] if not node.is_byzantine]
        self.draw.shuffle(correct)
        self.forgetful = correct[0]
        self.keepers = correct[1 : f + 1]
        self.behind = correct[f + 1 :]
        self.liars = [node for node in cluster.nodes if isinstance(node, ByzantineNode)]
        self.writer, self.reader = self.draw.sample(cluster.clients, 2)
        self.attacker = cluster.writers[0]
        self.role = Role(slot)
        self.set_role(self.role)
        self.over = False
        self._cuts: list[list[tuple[int, int]]] = []
        self._holds: list[tuple[int, int]] = []

    # --- running the script ---

    def begin(self, script: Iterator[int]) -> None:
        """Start the script after a short random time."""
        self.cluster.world.at(self.cluster.now_us + self.between(5_000, 50_000), self._go, script)

    def _go(self, script: Iterator[int], _second: object) -> None:
        if self.over:
            return
        wait_us = next(script, None)
        if wait_us is None:
            self.end()
        else:
            self.cluster.world.at(self.cluster.now_us + wait_us, self._go, script)

    def end(self) -> None:
        """End the script: mend all cuts, release all held messages, and let the Byzantine nodes lie as usual."""
        if self.over:
            return
        self.over = True
        self.cluster.network.release(self._holds)
        for pairs in self._cuts:
            self.cluster.network.mend(pairs)
        self.set_role(None)
        self.forgetful.restart(wipe=self.forgetful.wiped)

    @property
    def is_alone(self) -> bool:
        """Whether the run has no faults beside those of the script."""
        return set(self.cluster.features) <= {"epochs", "repair"} and not self.cluster.plan.faults

    def between(self, low_us: int, high_us: int) -> int:
        """Return a random time between these two, in microseconds."""
        return self.draw.randint(low_us, max(low_us, high_us))

    def chance(self, share: float) -> bool:
        """Return True with this probability."""
        return self.draw.random() < share

    def tell(self, kind: str, target: int, detail: str) -> None:
        """Add an action to the list of the run's faults."""
        self.cluster.record.faults.append((self.cluster.now_us, kind, target, detail))

    # --- operations ---

    def start(self, client: ClientProcess, kind: str) -> Op:
        """Let a client start an operation on the script's slot."""
        return client.start(kind, self.slot, phase="faults", lane=LANE)

    @property
    def key(self) -> tuple[str, bytes]:
        """The type and the base's slot of the key that the script is about, if that has fields."""
        return self.cluster.keys[-1]

    def start_keyed(self, client: ClientProcess, what: str, *, ttl_us: int = 0) -> Op:
        """Let a client start an operation on this key. `what` is an operation of sim/protocol/world/field_client.py."""
        kind, base = self.key
        return client.start_keyed(what, kind, base, phase="faults", lane=LANE, ttl_us=ttl_us)

    @property
    def exact_slot(self) -> bytes:
        """The slot of a script about compare-and-set."""
        return self.cluster.exact_slots[-1]

    def start_exact(self, client: ClientProcess, word: str, *, ttl_us: int = 0) -> Op:
        """Let a client start an operation on this slot. `word` is one of `exact.WORDS`."""
        return client.start_exact(word, self.exact_slot, phase="faults", lane=LANE, ttl_us=ttl_us)

    def ended(self, *ops: Op) -> Iterator[int]:
        """Wait until these operations have ended, or their client has crashed."""
        while any(op.outcome == PENDING and not op.detail for op in ops):
            yield _LOOK_US

    def found(self, read: Op) -> Iterator[int]:
        """Wait for an operation that has to find its key in a run without other faults. Checkers allow more."""
        yield from self.ended(read)
        if self.is_alone and read.outcome != OK:
            self.cluster.fail("liveness", f"{describe(read)} had to find its key")

    def write_first_entry(self) -> Iterator[int]:
        """Write an entry that all nodes get. The Byzantine nodes show it from now on."""
        for _ in range(self.draw.choice((1, 1, 2))):
            op = self.start(self.writer, "write")
            yield from self.ended(op)
            yield self.between(5_000, 30_000)
        old = self.entry(op.stamp) if op.outcome == OK else None
        self.role.shown = self.role.reported = old

    def read_without_keepers(self) -> Iterator[int]:
        """Let the reader read without the answers of the keepers, to see whether it gets an old entry."""
        for _ in range(self.draw.choice((1, 2))):
            self.cut(self.keepers, [self.reader])
            yield self.between(0, 20_000)
            op = self.start(self.reader, "read")
            yield from self.ended(op)
            self.mend()

    def entry(self, stamp: bytes) -> Entry | None:
        """Return the entry with this stamp, or None if the adversary has not seen it."""
        known = self.cluster.conspiracy.entries.get(self.slot, [])
        return next((entry for entry in known if entry.stamp == stamp), None)

    def promised(self, nodes: Iterable[NodeProcess], time_us: int | None = None) -> Iterator[int]:
        """Let the Byzantine writer sign a write, and get promises for it from `nodes` and the Byzantine nodes.

        The write is then in `self.proposal`.
        """
        self.proposal: Proposal = self.attacker.propose(slot=self.slot, time_us=time_us)
        self.attacker.prepare(self.proposal, [node.index for node in nodes])
        yield self.between(4_000, 10_000)

    def spread(self, proposal: Proposal, nodes: Iterable[NodeProcess]) -> None:
        """Let the Byzantine writer commit its proposal at these nodes."""
        self.attacker.commit(proposal, [node.index for node in nodes])

    # --- faults ---

    def wipe(self) -> Iterator[int]:
        """Let the forgetful node crash and restart without its state."""
        node = self.forgetful
        down_us = self.draw.choice((0, 200, self.between(200, 5_000)))
        self.tell("wipe", node.number, f"for {down_us / 1000:.1f} ms")
        node.forget()
        if down_us:
            yield down_us
        node.restart(wipe=True)

    def wipe_at_once(self, *nodes: NodeProcess) -> None:
        """Let these nodes lose their state together, and restart without a pause."""
        for node in nodes:
            self.tell("wipe", node.number, "at once")
            node.forget()
        for node in nodes:
            node.restart(wipe=True)

    def set_role(self, role: Role | None) -> None:
        """Let all liars follow `role`, or else tell their usual lies."""
        for liar in self.liars:
            liar.role = role

    def lie_only(self, *lies: str) -> None:
        """Let the liars leave their role, and always tell these lies and no others."""
        for liar in self.liars:
            liar.role, liar.lies, liar.percent = None, lies, 100 if lies else 0

    def spare_peers(self) -> None:
        """Let the liars tell the truth to other nodes."""
        for liar in self.liars:
            liar.lies_to_peers = False

    def revocation(self, *, for_old_versions: bool = False) -> Configuration:
        """Return a successor of the last configuration that revokes the Byzantine writer."""
        last = self.cluster.chain[-1]
        name = next(w.name for w in last.writers if w.key == self.attacker.key.public)
        return amend.revoke_writer(last, name, for_old_versions=for_old_versions)

    def order(self, successor: Configuration, node: NodeProcess) -> None:
        """Let the administrators sign `successor`, and ask `node` to seal its epoch for it."""
        assert self._administrators is not None, "the script's needs have to include epochs"
        self._administrators.propose(successor, [node.number])

    def until_recovery_asks(self) -> Iterator[int]:
        """Wait until the forgetful node has asked for reports, and may have got some."""
        yield 2 * self.op_time_us + self.between(60_000, 120_000)

    def cut(self, here: Iterable[Process], there: Iterable[Process]) -> None:
        """Lose all messages between these processes, in both directions."""
        pairs = _edges(here, there)
        pairs += [(b, a) for a, b in pairs]
        self._cuts.append(pairs)
        self.cluster.network.cut(pairs)
        self.tell("cut", -1, _told(pairs))

    def mend(self) -> None:
        """Undo all cuts."""
        for pairs in self._cuts:
            self.cluster.network.mend(pairs)
            self.tell("mend", -1, _told(pairs))
        self._cuts.clear()

    def hold(
        self,
        kind: type[m.Request] | type[m.Reply],
        here: Iterable[Process],
        there: Iterable[Process],
        *more: type[m.Request] | type[m.Reply],
    ) -> None:
        """Hold back messages of these kinds that `here` sends to `there`."""
        pairs = _edges(here, there)
        self._holds += pairs
        self.cluster.network.hold(pairs, (kind, *more))
        self.tell("hold", -1, f"each {' and '.join(k.__name__ for k in (kind, *more))}: {_told(pairs)}")

    def release(self, here: Iterable[Process], there: Iterable[Process]) -> None:
        """Let held messages from `here` to `there` arrive."""
        pairs = _edges(here, there)
        self.cluster.network.release(pairs)
        self.tell("release", -1, _told(pairs))


def _address(process: Process) -> int:
    return process.number if isinstance(process, NodeProcess) else process.address


def _edges(here: Iterable[Process], there: Iterable[Process]) -> list[tuple[int, int]]:
    ends = [_address(process) for process in there]
    return [(_address(process), end) for process in here for end in ends]


def _told(pairs: list[tuple[int, int]]) -> str:
    return ", ".join(f"{a} to {b}" for a, b in pairs)
