"""A node that joins while the reports of others are late."""

import random
from collections.abc import Callable
from copy import deepcopy

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Found, Missed, Written
from quorumcache.core.node.node import Node
from quorumcache.core.node.upkeep.epoch_state import carry
from quorumcache.core.node.upkeep.recovery import Recovery
from quorumcache.core.types import FIELD_TYPES
from tests.support import fields
from tests.support.batches import SECOND_US
from tests.support.cluster import Client, Cluster, slot
from tests.support.epoch_change import Move, with_nodes

FIVE = fields.configuration(nodes=5, shards=2)
FOUR = fields.configuration(nodes=4, shards=1)
KEYS = ["k0", "k1"]
NAMES = [b"a", b"b"]
#: The nodes of the next epoch: some replaced, added or removed, or most of them exchanged.
CHANGES = ([0, 1, 2, 3, 7], [0, 2, 3, 4, 8], [0, 2, 4, 8, 9], [0, 1, 2, 3, 4, 5, 6], [0, 1, 6, 7], [3, 4, 5, 6, 7])
Place = tuple[str, str, bytes]


class Known:
    """The values that a read may find in one slot: the last acknowledged one, and those of unfinished writes."""

    def __init__(self) -> None:
        self.value: bytes | None = None
        self.open: set[bytes | None] = set()

    def allows(self, value: bytes | None) -> bool:
        return value == self.value or value in self.open


class Late(Move):
    """A change of the group in which joining nodes ask at random times. The seed decides everything.

    With `quiet`, no node lies or evicts, and no client gives up a write. Then no value may be lost.
    """

    def __init__(self, seed: int, *, quiet: bool) -> None:
        self.draw = draw = random.Random(f"late {seed}")
        roles = draw.sample(range(4), 4)
        #: The first node lies: it reports and answers reads from an old copy of its state. The second missed most of
        #: the last writes. The third evicts. The fourth leaves, and its reports come last.
        self.liar, self.behind, self.evicts, self.leaves = (None if quiet else role for role in roles)
        self.frozen: Node | None = None
        if quiet or draw.random() < 0.3:
            # If more than f members of a group are new, reads miss until these members have recovered.
            before, names = FIVE, draw.choice(CHANGES[:2] if quiet else CHANGES)
        else:
            before, names = FOUR, [*roles[:3], 7]
        super().__init__(with_nodes(before, names), before)
        self.quiet = quiet
        self.known: dict[Place, Known] = {}
        self.recoveries: list[tuple[Recovery, list[tuple[int, m.Request]], list[tuple[int, m.Reply]]]] = []
        self.number = 0

    # --- joining ---

    def _recover(self, node: Node, joined: tuple[int, ...], now_us: int) -> None:
        self.recoveries.append((Recovery(node, now_us, first_id=1, joined=joined, before=self.before), [], []))

    def report(self, peer: int, request: m.Request, now_us: int, client: bytes) -> m.Reply:
        if self.frozen is not None and peer == self.liar:
            if self.number % 4 == 0:
                return m.ReportReply(request.id, now_us, 0, [], False, False)
            return self.frozen.handle(request, now_us)
        return super().report(peer, request, now_us, client)

    def step(self) -> None:
        """Perhaps bring one question of a joining node to its peer, or one report back."""
        if not self.recoveries:
            return
        draw, now_us = self.draw, self.new.now_us
        recovery, sent, answers = draw.choice(self.recoveries)
        recovery.wake(now_us)
        sent += [(peer, request) for peers, request in recovery.outbox for peer in peers]
        recovery.outbox.clear()
        if sent and draw.random() < 0.6:
            peer, request = sent.pop(draw.randrange(len(sent)))
            if draw.random() > (0.9 if peer == self.leaves else 0.1):
                answers.append((peer, self.report(peer, request, now_us, recovery.node.key)))
        if answers and draw.random() < 0.6:
            peer, reply = answers.pop(draw.randrange(len(answers)))
            recovery.receive(peer, reply, now_us)

    # --- clients ---

    def run(self, cluster: Cluster, begin: Callable[[Client], object], *, patient: bool = True) -> object:
        """Run one operation to its end while messages to one node are lost. Return None if the client gives up."""
        client = cluster.client(self.draw.choice(["w1", "w2"]))
        cluster.clients.remove(client)
        token = begin(client)
        lost = self.draw.choice([None, *range(len(cluster.configuration.nodes))])
        if cluster is self.old and self.frozen is not None and self.draw.random() < 0.8:
            lost = self.behind
        elif cluster is self.new and self.quiet:
            lost = None  # While a node joins, keys with fields need the answers of all other nodes.
        for _ in range(400):
            for node, request in client.take():
                if node != lost:
                    client.deliver(node, request)
            if token in client.outcomes:
                return client.outcomes[token]
            if not patient and self.draw.random() < 0.3:
                return None
            cluster.now_us += 20_000
            client.core.wake(cluster.now_us)
            if cluster is self.new:
                self.step()
        raise AssertionError("an operation never ended")

    def write(self, cluster: Cluster) -> None:
        draw = self.draw
        self.number += 1
        value = b"%d" % self.number
        kind, key = draw.choice(["test", "map"]), draw.choice(KEYS)
        name = b"" if kind == "test" else draw.choice(NAMES)
        deletes = draw.random() < 0.25
        patient = self.quiet or draw.random() < 0.8

        def begin(client: Client) -> object:
            if kind == "test":
                return client.delete(key) if deletes else client.write(key, value)
            if not deletes:
                return fields.put(client, kind, name, value, key)
            return (
                fields.delete_key(client, kind, key) if draw.random() < 0.5 else fields.remove(client, kind, name, key)
            )

        all_names = NAMES if kind == "map" else [b""]
        outcome = self.run(cluster, begin, patient=patient)
        for each in all_names if deletes else [name]:
            known = self.known.setdefault((kind, key, each), Known())
            what = None if deletes else value
            if isinstance(outcome, Written) and not (deletes and kind == "map"):
                known.value = what
            else:
                known.open.add(what)

    def check(self, *, strict: bool) -> None:
        """Read all keys, and check the values. Unless `strict`, also do so with each node down in turn."""
        for down in [None] if strict else [None, *self.after.nodes]:
            for kind, key in [(kind, key) for kind in ("test", "map") for key in KEYS]:
                reader = self.new.client(None)
                self.new.clients.remove(reader)
                where = slot(key) if kind == "test" else fields.base_slot(kind, key)
                reader.core.read(where, "read")
                for _ in range(400):
                    for node, request in reader.take():
                        if down is None or node != down.index:
                            reader.deliver(node, request)
                    if "read" in reader.outcomes:
                        break
                    self.new.now_us += 20_000
                    reader.core.wake(self.new.now_us)
                outcome = reader.outcomes["read"]
                if not isinstance(outcome, Found | Missed):
                    assert not strict, outcome
                    continue
                for name in [b""] if kind == "test" else NAMES:
                    known = self.known.get((kind, key, name), Known())
                    value = None
                    if isinstance(outcome, Found):
                        if kind == "test":
                            value = outcome.salted[16:]
                        else:
                            assert outcome.fields is not None
                            found = FIELD_TYPES["map"].value_of(outcome.fields)
                            assert isinstance(found, dict)
                            value = found.get(name)
                    is_miss = value is None and not strict
                    assert is_miss or known.allows(value), (kind, key, name, value, known.value, known.open)

    # --- events at nodes ---

    def befall(self) -> None:
        """Let time pass, or let a node evict old keys."""
        draw, new = self.draw, self.new
        if draw.random() < 0.4:
            new.now_us += draw.choice([100_000, SECOND_US, 8 * SECOND_US])
            for each in new.nodes.values():
                each.tick(new.now_us)
            return
        evicts = None if self.evicts is None else self.after.node_by_key(self.before.nodes[self.evicts].key)
        if evicts is not None and draw.random() < 0.7:
            slots = new.nodes[evicts.index].slots
        else:
            slots = draw.choice(list(new.nodes.values())).slots
        for place in list(slots.memory.places):
            if slots.reaper.may_evict(place, new.now_us) and draw.random() < 0.7:
                slots.drop(place, evicted=True)


def late(seed: int, *, quiet: bool, kind: type[Late] = Late) -> Late:
    """Run a change of the group, with random events during it. At the end, all joining nodes have recovered."""
    move = kind(seed, quiet=quiet)
    draw, new = move.draw, move.new
    for _ in range(5):
        move.write(move.old)
    if move.liar is not None:
        move.frozen = copy_of(move.old.nodes[move.liar])
    for _ in range(5):
        move.write(move.old)
    move.old.now_us += draw.choice([0, 3 * SECOND_US])
    count = len(move.before.nodes)
    for index in draw.sample(range(count), count):
        move.seal(index)
    for index in draw.sample(range(len(move.after.nodes)), len(move.after.nodes)):
        move.activate(index)
    new.now_us = max(new.now_us, move.old.now_us)
    liar = None if move.liar is None else move.after.node_by_key(move.before.nodes[move.liar].key)
    if liar is not None and move.frozen is not None:
        stale = copy_of(new.nodes[liar.index], empty=True)
        carry(copy_of(move.frozen).slots, stale.slots, stale.key, new.now_us, stale.verifier.chain)
        reads = (m.Read, m.ReadFull, m.Outline, m.Fields, m.Report)
        new.lies[liar.index] = lambda request, reply: (
            stale.handle(request, new.now_us) if isinstance(request, reads) else reply
        )
    for _ in range(draw.randrange(5, 40)):
        move.step()
        if draw.random() < 0.15:
            move.write(new)
        elif not quiet and draw.random() < 0.5:
            move.befall()
    for _ in range(20_000):
        if all(recovery.finished for recovery, _, _ in move.recoveries):
            break
        new.now_us += 10_000
        move.step()
    else:
        raise AssertionError("a member that joined never recovered")
    return move


def copy_of(node: Node, *, empty: bool = False) -> Node:
    """Return a copy of the node, without its entries if `empty`."""
    copy = Node(node.configuration, node.index, node.sign, node.verifier, started_us=None)
    if not empty:
        copy.slots = deepcopy(node.slots, {id(node.configuration): node.configuration})
    return copy
