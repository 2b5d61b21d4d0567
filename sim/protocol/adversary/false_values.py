"""The methods with which a user's lie forges or replays values. They work with and without a program."""

from abc import abstractmethod

from quorumcache.core import messages as m
from quorumcache.core.model import SALT_BYTES, VALUE_HASH_AT, header_slot, slot_parts, value_hash_of
from quorumcache.core.node.node import Node
from quorumcache.core.types import FIELD_TYPES
from quorumcache.core.types.base import is_base_slot
from quorumcache.core.types.checkpoints import is_checkpoint
from quorumcache.core.types.counter import TOTAL_MAX, encode_totals, has_totals, totals_of
from quorumcache.errors import Misuse
from quorumcache.testing.behaviours import Behaviour, ForgedValue, Stale


class ChosenValue(ForgedValue):
    """The lie "forged-value" with a value of the liar's choice. It also forges counters, whose sums are in headers."""

    value: bytes | None = None
    surplus = 100

    def twist(self, node: Node, request: m.Request, reply: m.Reply) -> m.Reply | None:
        self._slots = node.slots
        return super().twist(node, request, reply)

    def forge(self, header: bytes, salted: bytes) -> tuple[bytes, bytes]:
        slot = header_slot(header)
        kind = self._slots.type_of(slot)
        if kind is not None and (is_base_slot(slot) or is_checkpoint(header)):
            return super().forge(header, salted)
        if kind is FIELD_TYPES["counter"] and has_totals(header):
            added, taken = totals_of(header)
            before, _, after = header.rpartition(encode_totals(added, taken))
            return before + encode_totals(min(TOTAL_MAX, added + self.surplus), taken) + after, salted
        if self.value is None or not salted:
            return super().forge(header, salted)
        forged = salted[:SALT_BYTES] + self.value
        return header[: VALUE_HASH_AT.start] + value_hash_of(forged) + header[VALUE_HASH_AT.stop :], forged


class FalseValues:
    """The part of a lying node that makes false replies from honest ones."""

    #: The node's honest state.
    node: Node

    @abstractmethod
    def behaviour(self, name: str) -> Behaviour:
        """Return this node's instance of a lie that real nodes tell too."""

    def forge(
        self, request: m.Request, honest: m.Reply, value: bytes = b"forged", surplus: int = 100
    ) -> m.Reply | None:
        """Return `honest` with `value` in place of each stored value. Its hashes fit, but no writer has signed it.

        In a counter, each client seems to have added `surplus` more. A reply without entries stays as it is.
        """
        given: object = value
        if not isinstance(given, bytes) or surplus < 0:
            raise Misuse("forge takes the value as bytes, and a surplus of 0 or more")
        forger = ChosenValue(self.behaviour(Stale.name)._sign)
        forger.value, forger.surplus = value, surplus
        return forger.twist(self.node, request, honest)

    def replay(self, request: m.Request, honest: m.Reply) -> m.Reply | None:
        """Return `honest` with the first value that this node held for each key. Its signatures are valid."""
        return self.behaviour(Stale.name).twist(self.node, request, honest)

    def keys_read_by(self, request: m.Request) -> list[str]:
        """Return the keys that `request` reads, so that a lie can aim at one of them."""
        return [slot_parts(slot)[1].decode(errors="replace") for slot in m.slots_read_by(request) if slot]
