"""The state of a Byzantine node that its lies use. nodes.py chooses the lie for each answer."""

import random
from collections.abc import Callable

from quorumcache.core import messages as m
from quorumcache.core.model import Entry
from quorumcache.testing.behaviours import BEHAVIOURS, Behaviour
from sim.protocol.adversary.false_values import FalseValues
from sim.protocol.adversary.scripted_answers import Role
from sim.protocol.adversary.shared_knowledge import Conspiracy
from sim.protocol.world.nodes import NodeProcess


class Liar(NodeProcess, FalseValues):
    """A lying node, as a `Lie` gets it. It also has `draw`, `late_us`, `key`, `configuration` and `world.now_us`.

    Without a program, `conspiracy` has the knowledge of the adversary.
    """

    def conspire(self, conspiracy: Conspiracy, lies: tuple[str, ...], percent: int) -> None:
        """Join the adversary. In `percent` % of its answers, the node tells one of `lies`."""
        self.is_byzantine = True
        self.conspiracy = conspiracy
        self.draw: random.Random = self.world.random(f"byzantine {self.index}")
        self.lies = lies
        self.percent = percent
        #: The lies that have changed, delayed or dropped an answer.
        self.told: set[str] = set()
        self.role: Role | None = None
        #: Returns a false entry for a slot in mode primary. None if the run has no such slots.
        self.forge_primary: Callable[[bytes], Entry] | None = None
        self.late_us = 0
        self.victims = frozenset(i for i in range(64) if self.draw.random() < 0.5)
        self.said: dict[type, list[m.Reply]] = {}
        #: The named lies that the node has begun to tell, with their memories.
        self.behaviours: dict[str, Behaviour] = {}
        self._next_id = self.draw.getrandbits(62)
        conspiracy.node_keys[self.key.public] = self.key

    def behaviour(self, name: str) -> Behaviour:
        """Return this node's instance of a lie that real nodes tell too."""
        if name not in self.behaviours:
            self.behaviours[name] = BEHAVIOURS[name](self.key.sign)
            self.behaviours[name].random_bytes = self.draw.randbytes
        return self.behaviours[name]

    def new_id(self) -> int:
        """Return an id for a request that this node sends."""
        self._next_id = (self._next_id + 1) & ((1 << 63) - 1)
        return self._next_id


#: Takes the node, the sender, its request and the honest reply. Returns the reply to send, or None for silence.
Lie = Callable[[Liar, int, m.Request, m.Reply], m.Reply | None]
