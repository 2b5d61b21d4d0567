"""Byzantine writers: processes that have a valid writer's key and attack the protocol with it.

A writer starts one of its attacks (schemes.py) at random intervals. This module has the steps that attacks consist of.
"""

import random
from collections.abc import Callable
from dataclasses import dataclass

from quorumcache.core import messages as m
from quorumcache.core.config import Configuration
from quorumcache.core.model import DELETE, PUT, header_slot
from sim.base.clock import World
from sim.base.crypto import Key
from sim.protocol.adversary.shared_knowledge import Conspiracy, Proposal, header_for
from sim.protocol.world.addresses import Port
from sim.protocol.world.network import Network

_KEPT_PROPOSALS_MAX = 256


@dataclass(eq=False, repr=False)
class ByzantineWriter:
    """A writer that the adversary controls. It has one key, one address and a set of schemes."""

    number: int
    address: int
    world: World
    network: Network | Port
    configuration: Configuration
    key: Key
    conspiracy: Conspiracy
    slots: list[bytes]
    #: (type, slot of the base) of each key with fields.
    keys: list[tuple[str, bytes]]
    schemes: tuple[Scheme, ...]
    gap_us: int

    def __post_init__(self) -> None:
        self.draw: random.Random = self.world.random(f"writer {self.number}")
        self.stopped = False
        self.hoard: list[Proposal] = []
        #: The slots of compare-and-set namespaces.
        self.exact_slots: list[bytes] = []
        #: By request id: the function that takes the replies to an open compare-and-set request.
        self.exact: dict[int, Callable[[int, m.Reply], None]] = {}
        self._waiting: dict[int, Proposal] = {}
        self._next_id = self.draw.getrandbits(62)
        self._count = 0
        self.network.attach(self.address, self.receive)
        if self.schemes:
            self.world.at(self.world.now_us + self.draw.randrange(self.gap_us), self._act)

    def _act(self, _first: object, _second: object) -> None:
        if self.stopped:
            return
        self.world.at(self.world.now_us + int(self.gap_us * self.draw.uniform(0.3, 1.7)) + 1, self._act)
        self.draw.choice(self.schemes)(self)

    def stop(self) -> None:
        """End the attack, and commit everything that was withheld."""
        self.stopped = True
        for proposal in self.hoard:
            self.commit(proposal, self.members(proposal))
        self.hoard.clear()

    # --- steps of schemes ---

    def members(self, proposal: Proposal) -> list[int]:
        """Return the nodes of the proposal's group in the current configuration."""
        if proposal.configuration is not self.configuration:
            return list(self.configuration.group_of(header_slot(proposal.headers[0])).members)
        return list(proposal.group.members)

    def some[T](self, items: list[T], least: int = 1) -> list[T]:
        """Return a random selection of at least `least` of the items."""
        return self.draw.sample(items, self.draw.randint(min(least, len(items)), len(items)))

    def propose(
        self,
        *,
        slot: bytes | None = None,
        time_us: int | None = None,
        nonce: int | None = None,
        kind: int = PUT,
        others: int = 0,
    ) -> Proposal:
        """Return a signed batch: one write, and up to `others` more in slots of the same group."""
        draw = self.draw
        slot = slot or draw.choice(self.slots)
        if time_us is None:
            skew_us = self.configuration.max_skew_us
            time_us = self.world.now_us + draw.randint(-skew_us // 2, skew_us // 2)
        nonce = draw.getrandbits(64) if nonce is None else nonce
        headers = []
        salted = []
        group = self.configuration.group_of(slot)
        more = [s for s in self.slots if s != slot and self.configuration.group_of(s) is group][:others]
        for each in [slot, *more]:
            value = b"" if kind == DELETE else self.value()
            salted.append(draw.randbytes(16) + value)
            headers.append(header_for(each, time_us, self.key.public, nonce, kind, salted[-1]))
        self.conspiracy.signed.update(headers)
        return Proposal(self.configuration, self.key, headers, salted)

    def value(self) -> bytes:
        """Return a value that nobody wrote before."""
        self._count += 1
        return b"evil %d-%d" % (self.number, self._count)

    def new_id(self) -> int:
        """Return an id for a request."""
        self._next_id = (self._next_id + 1) & ((1 << 63) - 1)
        return self._next_id

    def prepare(self, proposal: Proposal, nodes: list[int]) -> None:
        """Ask `nodes` to promise the batch, and add the grants of the adversary's nodes."""
        request_id = self.new_id()
        if len(self._waiting) >= _KEPT_PROPOSALS_MAX:
            del self._waiting[next(iter(self._waiting))]
        self._waiting[request_id] = proposal
        request = proposal.prepare(request_id)
        self.conspiracy.grants_for(proposal)
        for node in nodes:
            self.network.send(self.address, node, request)

    def commit(self, proposal: Proposal, nodes: list[int]) -> None:
        """Commit the batch at `nodes`, if it has q grants."""
        if len(proposal.grants) >= self.configuration.q:
            self.send_commit(proposal.commit(self.new_id(), self.configuration), nodes)
            for position in range(len(proposal.headers)):
                self.conspiracy.saw_entry(proposal.entry(position))

    def send_commit(self, request: m.Commit, nodes: list[int]) -> None:
        """Send a commit unchanged."""
        for node in nodes:
            self.network.send(self.address, node, request)

    def send_in(self, configuration: Configuration, request: m.Request, nodes: list[int]) -> None:
        """Send a request to `nodes` of `configuration`, even if the writer is in a later epoch by now."""
        for node in nodes:
            if isinstance(self.network, Port):
                self.network.send_in(configuration, node, request)
            else:
                self.network.send(self.address, node, request)

    def sender_in(self, configuration: Configuration, sender: int) -> int:
        """Return the index that the `sender` of the present reply has in `configuration`, or -1."""
        return self.network.sender_in(configuration) if isinstance(self.network, Port) else sender

    def later(self, delay_us: int, action: Callable[[Proposal], None], proposal: Proposal) -> None:
        """Run `action` on the proposal after `delay_us`, unless the attack has ended by then."""
        after(self, delay_us, lambda: action(proposal))

    def pause_us(self) -> int:
        """Return a random time to wait for answers."""
        return self.draw.choice((3_000, 10_000, self.configuration.grace_us))

    def receive(self, source: int, message: m.Request | m.Reply) -> None:
        """Record the grant, vote or lock in a reply."""
        if isinstance(message, m.Reply):
            if message.id in self.exact:
                self.exact[message.id](source, message)
                return
            proposal = self._waiting.get(message.id)
            if proposal is not None:
                proposal.take(source, message)


def after(writer: ByzantineWriter, delay_us: int, action: Callable[[], None]) -> None:
    """Run `action` after `delay_us`, unless the attack has ended by then."""

    def run(_first: object, _second: object) -> None:
        if not writer.stopped:
            action()

    writer.world.at(writer.world.now_us + delay_us, run)


Scheme = Callable[[ByzantineWriter], None]
