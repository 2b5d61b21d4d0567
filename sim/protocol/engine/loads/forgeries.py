"""The feature "forgery": gives each Byzantine node a forger, and lets Byzantine writers store false marks."""

from typing import Final

from quorumcache.core.client.loads import LoadBegin
from quorumcache.core.client.outcome import Committed, Versions
from quorumcache.core.messages import Position
from quorumcache.core.model import slot_of
from sim.protocol.adversary.forgery import Forger
from sim.protocol.adversary.headers import prepare_damaged
from sim.protocol.adversary.marks import write_false_mark
from sim.protocol.adversary.nodes import ByzantineNode
from sim.protocol.checkers.blocked import excuse_if_blocked, last_tries
from sim.protocol.engine.loads.base import Load, Program, call, read
from sim.protocol.engine.transactions import account_slots, change_for
from sim.protocol.world.clients import ClientProcess
from sim.protocol.world.exact_client import EXACT

#: Byzantine writers decide the values of these keys, so they are no part of the history of transactions.
_CONTESTED: Final = [slot_of(EXACT.encode(), b"contested %d" % number) for number in range(2)]
_MALFORMED: Final = 12
_FALSE_MARKS: Final = 8
_LOADERS: Final = 8
_LOADED: Final = b"sim", b"loaded"


class ForgeryLoad(Load):
    """False marks name the keys of the correct clients' transactions. Those have to stay serialisable."""

    def begin(self) -> None:
        """See `Load.begin`."""
        cluster = self.cluster
        plan = self.cluster.plan
        for node in cluster.nodes:
            if isinstance(node, ByzantineNode):
                node.forger = Forger(node)
                self.play(self._stop_after_faults(node.forger))
        if cluster.writers:
            self.repeat(_MALFORMED, self._ask_for_malformed)
        has_room = not plan.entries_max and not plan.promises_max
        self._has_marks = "transactions" in cluster.features and bool(cluster.writers) and has_room
        if self._has_marks:
            self.repeat(_FALSE_MARKS, self._meet_false_mark)
        if "leases" in cluster.features:
            self.repeat(_LOADERS, self._ask_about_loader)

    def _stop_after_faults(self, forger: Forger) -> Program[None]:
        while self.cluster.phase == "faults":
            yield self.sleep(100_000)
        forger.stop()

    def _ask_for_malformed(self) -> Program[None]:
        prepare_damaged(self.draw.choice(self.cluster.writers))
        yield from ()

    def _ask_about_loader(self) -> Program[None]:
        """Send the requests of §3c, so that they and their answers are forged. `whole` checks their results."""
        client = self.draw.choice(self.cluster.clients)
        slots, clock = [slot_of(*_LOADED)], client.stopwatch
        start = Position(client.configuration.shard_of(slots[0]))
        yield call(client, lambda core, token: core.ask_about_loads(slots, LoadBegin(clock.read_us(), {}), token))
        yield call(client, lambda core, token: core.scan_loads(*_LOADED, b"", start, token, clock.read_us()))
        yield call(client, lambda core, token: core.ask_about_loads(slots, None, token))

    def _meet_false_mark(self) -> Program[None]:
        cluster = self.cluster
        draw = self.draw
        slot = draw.choice(_CONTESTED)
        client = draw.choice(cluster.clients)
        write_false_mark(draw.choice(cluster.writers), slot, [*_CONTESTED, *account_slots(2)])
        yield self.sleep(draw.randrange(3 * cluster.plan.grace_us + 1))
        if draw.random() < 0.5:
            yield read(client, slot)
        else:
            yield from self._write_all(client)

    def _write_all(self, client: ClientProcess) -> Program[bool]:
        found = yield call(client, lambda core, token: core.transactions.read(_CONTESTED, token))
        if not isinstance(found, Versions):
            return False
        expected = {slot: each.version for slot, each in found.by_slot.items()}
        writes = dict.fromkeys(_CONTESTED, change_for(b"contested"))
        outcome = yield call(client, lambda core, token: core.transactions.commit(expected, writes, token))
        return isinstance(outcome, Committed)

    def finish(self) -> None:
        """Check that false marks block no key for ever."""
        if self._has_marks and not self.cluster.barred:
            self.complete(self._insist())

    def _insist(self) -> Program[None]:
        cluster = self.cluster
        slots = [*_CONTESTED, *account_slots(2)]
        for _ in last_tries(cluster, slots):
            if (yield from self._write_all(cluster.clients[-1])):
                return
        if excuse := max(excuse_if_blocked(cluster, slot) for slot in slots):
            cluster.leave_out("transactions", excuse)
        else:
            cluster.fail("transactions", "a false mark still blocks its key after the faults")
