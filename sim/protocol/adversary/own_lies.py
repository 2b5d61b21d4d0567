"""Lies that seeds never draw: those that users write, and those of real nodes (quorumcache/testing/behaviours.py)."""

from collections.abc import Mapping

from quorumcache.core import messages as m
from quorumcache.errors import Misuse
from quorumcache.testing.behaviours import Stale
from sim.protocol.adversary.catalogue import UNDRAWN_LIES
from sim.protocol.adversary.liar import Lie
from sim.protocol.adversary.nodes import ByzantineNode
from sim.protocol.world.nodes import NodeProcess


class OwnLiar(ByzantineNode):
    """A Byzantine node that also knows these lies. It tells no other lies than those in `lies`."""

    def learn(self, own: Mapping[str, Lie]) -> None:
        """Take the user's lies, by name. Call this after `conspire`."""
        self._own = own

    def receive(self, source: int, message: m.Request | m.Reply) -> None:
        """Handle a message. A node that does not lie yet still collects entries for later lies."""
        if self.lifecycle is not None and isinstance(message, m.Request):
            self.behaviour(Stale.name).notice(self.node, message)
        if self.lifecycle is None or self.role is not None or isinstance(message, m.Reply):
            super().receive(source, message)
        elif not self.lies:
            if type(message) is m.Commit:
                self.conspiracy.saw_commit(message)
            NodeProcess.receive(self, source, message)
        elif isinstance(message, m.Scan | m.ShardSums | m.ShardList | m.Fences | m.Put | m.Forward | m.Get) or (
            isinstance(message, m.ReadFull) and source < len(self.configuration.nodes)
        ):
            # Other Byzantine nodes always falsify these answers. A user would blame their own lie for the harm.
            honest = self.answer(source, message, self.clock.read_us())
            self.late_us = 0
            is_due = type(honest) is not m.Reject and self.draw.randrange(100) < self.percent
            reply = self._lie(self.draw.choice(self.lies), source, message, honest) if is_due else honest
            self._reply(source, message, honest, reply)
        else:
            super().receive(source, message)

    def _tell_observer(self, request: m.Request, reply: m.Reply) -> None:
        """Tell nothing, because checkers judge only the answers of correct nodes."""

    def _lie(self, name: str, source: int, message: m.Request, honest: m.Reply) -> m.Reply | None:
        if name in UNDRAWN_LIES and isinstance(message, m.Follow | m.SealEpoch):
            return honest
        if name not in self._own:
            return super()._lie(name, source, message, honest)
        return reply_of(name, self._own[name](self, source, message, honest))


def reply_of(lie: str, returned: object) -> m.Reply | None:
    """Return the result of a user's lie. Raises Misuse if it is no reply."""
    if returned is None or isinstance(returned, m.Reply):
        return returned
    raise Misuse(f"the lie {lie} has to return a reply or None, but returned {returned!r:.80}")
