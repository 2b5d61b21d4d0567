"""The base class of all questions about single slots. questions.py sends them, and passes on the answers."""

from abc import ABC, abstractmethod
from typing import ClassVar

from quorumcache.core import messages as m
from quorumcache.core.node.node import Node
from quorumcache.core.node.store.suspects import Topic


class Question(ABC):
    """One request about `slots`, which belong to one group. By default, it asks all peers for their entries."""

    topic: ClassVar[Topic]
    slots_max: ClassVar[int] = m.READ_FULL_SLOTS_MAX
    #: The most open questions of the topic.
    open_max: ClassVar[int] = 64
    #: If True, clients may wait for the result. Otherwise the question waits for the budget of repairs.
    is_urgent: ClassVar[bool] = False
    #: If True, each answer may be a whole page of a report.
    is_large: ClassVar[bool] = False

    def __init__(self, node: Node, slots: list[bytes]) -> None:
        self.node = node
        self.slots = slots
        #: The peers that have not answered yet.
        self.silent = [peer for peer in node.configuration.group_of(slots[0]).members if peer != node.index]

    @property
    def patience_us(self) -> int:
        """How long answers count."""
        return self.node.configuration.op_time_us

    @property
    def may_end(self) -> bool:
        """Whether the question ends before its time is over."""
        return not self.silent

    def begin(self, request_id: int) -> m.Request:
        """Return the request, which is sent at once."""
        return m.ReadFull(request_id, self.node.configuration.digest, self.slots)

    @abstractmethod
    def take(self, peer: int, reply: m.Reply, now_us: int) -> None:
        """Take the first answer of `peer`, and act if the answers so far are enough. Raises Malformed for a lie."""

    def conclude(self, now_us: int) -> list[Question]:
        """Act after all peers have answered, or the time is over. Return further questions about some of the slots."""
        return []

    def full_answers(self, reply: m.Reply) -> dict[bytes, m.FullAnswer]:
        """Return the answers to the default request, by slot."""
        return dict(zip(self.slots, reply.answers, strict=False)) if isinstance(reply, m.ReadFullReply) else {}
