"""The feature "cancelled": a client is cut off amid its writes, and their callers leave (§4, write 8).

Before the cut heals, another client writes the same keys. Each key has one write of the first client, so an entry above
the later write shows that the abandoned write has replaced it.
"""

from typing import Final, NamedTuple

from quorumcache.core.client.clock import STAMP_STEP_US
from quorumcache.core.client.exact.combined import Joining
from quorumcache.core.client.exact.draft import Creating, Replacement, Swap
from quorumcache.core.client.outcome import Decided, Found, Missed, Written
from quorumcache.core.client.pending_write import StampRange
from quorumcache.core.messages import Condition
from quorumcache.core.model import (
    DELETE,
    PUT,
    SALT_BYTES,
    TIME_US_MAX,
    header_stamp,
    header_time,
    is_conditional,
    slot_of,
    stamp_time,
)
from quorumcache.core.types.base import field_slot, name_field
from sim.protocol.engine.features import DISTURBING
from sim.protocol.engine.listings import LEFT_PREFIX
from sim.protocol.engine.loads.base import Load, Program, Step, call, read, write
from sim.protocol.world.clients import Caller, ClientProcess
from sim.protocol.world.exact_client import EXACT

_NAME: Final = "late writes"
_CUTS: Final = 4
_KEYS: Final = 8
_LOOKS: Final = 20
_OLD: Final = b"old"
#: With these features, an abandoned write may never land.
_SPOILING: Final = frozenset((*DISTURBING, "client_crash")) - {"cancelled"}
#: The other client's calls during the cut.
_LATER: Final = ("set", "delete", "set and touch", "load", "nothing")


class _Cut(NamedTuple):
    """The two clients of one cut, and its true times."""

    early: ClientProcess
    late: ClientProcess
    begins_us: int
    leaves_us: int
    heals_us: int
    #: Whether messages get lost. Otherwise they arrive after the cut.
    is_lossy: bool


class CancelledLoad(Load):
    """A write whose caller has left replaces nothing later, except a loader's result."""

    def begin(self) -> None:
        """See `Load.begin`."""
        self._keys_count = 0
        if len(self.cluster.clients) > 1:
            self.play(self._cuts(), self.draw.randrange(self.cluster.plan.span_us // 2))

    def _cuts(self) -> Program[None]:
        for _ in range(_CUTS):
            yield from self._cut()
            yield self.sleep(self.draw.randrange(self.cluster.op_time_us))

    def _cut(self) -> Program[None]:
        cluster = self.cluster
        draw = self.draw
        op_time_us = cluster.op_time_us
        early, late = draw.sample(cluster.clients, 2)
        begins_us = cluster.now_us + op_time_us // 2
        leaves_us = begins_us + draw.randrange(op_time_us // 10)
        heals_us = leaves_us + self._margin_us + draw.randrange(op_time_us // 10, op_time_us // 3)
        cut = _Cut(early, late, begins_us, leaves_us, heals_us, draw.random() < 0.3)
        kinds = [self._plain] * 2 + [self._exact] * bool(cluster.exact_slots)
        kinds += [self._map] * any(kind == "map" for kind, _ in cluster.keys)
        for _ in range(_KEYS):
            self._keys_count += 1
            self.play(draw.choice(kinds)(cut, b"%b%d" % (LEFT_PREFIX, self._keys_count)))
        yield self._until(begins_us)
        if cluster.phase != "faults":
            return
        pairs = [pair for pair in cluster.graph.edges if early.address in pair]
        cluster.network.cut(pairs if cut.is_lossy else ())
        cluster.network.pause([early.address])
        yield self._until(heals_us)
        cluster.network.mend(pairs if cut.is_lossy else ())
        cluster.network.resume(early.address)

    @property
    def _margin_us(self) -> int:
        """The time after which a write counts as later. An exact entry's time can be op_time / 8 before its call."""
        return 2 * self.cluster.max_skew_us + self.cluster.op_time_us // 8

    def _until(self, time_us: int) -> Step:
        return self.sleep(max(0, time_us - self.cluster.now_us))

    # --- one key ---

    def _plain(self, cut: _Cut, key: bytes) -> Program[None]:
        slot, late = slot_of(b"sim", key), cut.late
        kind, later = self.draw.choice((PUT, DELETE)), self.draw.choice(_LATER)
        if later != "load":
            yield write(late, slot, PUT, _OLD)
        # A loader rightly replaces a deletion that nodes have seen long before.
        if not (yield from self._call_and_leave(cut, slot, kind, may_be_heard=later != "load")):
            return
        outcome = None
        if later == "load":
            outcome = yield from self._fill(late, slot, is_load=True)
        elif later != "nothing":
            outcome = yield write(late, slot, *((DELETE, b"") if later == "delete" else (PUT, b"later")))
            if later == "set and touch" and isinstance(outcome, Written):
                yield from self._fill(late, slot, is_load=False)
        if later in ("load", "nothing"):
            yield from self._check_landed(cut, slot)
        elif isinstance(outcome, Written) and (kind == PUT or later == "set"):
            yield from self._check_kept(cut, slot, outcome.stamp)

    def _exact(self, cut: _Cut, key: bytes) -> Program[None]:
        slot, late = slot_of(EXACT.encode(), key), cut.late
        later = self.draw.choice(("set", "delete", "load"))
        if later != "load":
            yield _overwrite(late, slot, Replacement(PUT, _OLD))
        if not (yield from self._call_and_leave(cut, slot, self.draw.choice((PUT, DELETE)))):
            return
        if later == "load":
            loaded = Swap(b"", Replacement(PUT, _OLD, is_load=True))
            yield call(late, lambda core, token: core.exact(slot, loaded, token))
            return
        outcome = yield _overwrite(late, slot, Replacement(PUT, b"later") if later == "set" else Replacement(DELETE))
        if isinstance(outcome, Decided):
            yield from self._check_kept(cut, slot, header_stamp(outcome.header))

    def _map(self, cut: _Cut, key: bytes) -> Program[None]:
        """Check that the first commit of a map's deletion is not sent late."""
        cluster = self.cluster
        base = slot_of(b"map", key)
        yield write(cut.late, field_slot(base, name_field(b"name")), PUT, _OLD)
        if not (yield from self._call_and_leave(cut, base, DELETE)):
            return
        if any(write.slot == base for write in cut.early.committing()):
            return  # Nobody can recall a commit.
        for _ in range(10 * _LOOKS):
            yield self.sleep(cluster.op_time_us // (10 * _LOOKS))
            if any(write.slot == base for write in cut.early.committing()):
                cluster.fail(_NAME, f"the deletion of the map {key!r} is committed long after its caller has left")
                return

    def _call_and_leave(self, cut: _Cut, slot: bytes, kind: int, *, may_be_heard: bool = True) -> Program[bool]:
        """Begin a write about when the cut does, and leave it. Return once others' writes count as later.

        Return False if the key has missed the cut.
        """
        cluster, early = self.cluster, cut.early
        rounds = self.draw.choice((0, 1, 4)) if may_be_heard else 0
        call_us = cut.begins_us - self.draw.randrange(rounds * early.core.round_us + 1)
        if cluster.now_us > call_us:
            return False
        yield self._until(call_us)
        if cluster.phase != "faults":
            return False
        caller, value = Caller(), b"early" if kind == PUT else b""
        token = early.token(caller)
        if early.configuration.is_exact(slot):
            early.core.exact(slot, Joining(Creating(lambda *_: Replacement(kind, value, is_blind=True))), token)
        else:
            early.core.write(slot, kind, value, 0, token, called_us=early.stopwatch.read_us())
        yield self._until(cut.leaves_us)
        caller.has_left = True
        yield self._until(cut.leaves_us + self._margin_us)
        return True

    def _fill(self, client: ClientProcess, slot: bytes, *, is_load: bool) -> Program[object]:
        """Store a loader's result, or else the present value again."""
        since_us = client.core.clock.time_us(client.stopwatch.read_us())
        seen = yield read(client, slot)
        if not isinstance(seen, Missed if is_load else Found):
            return None
        condition = Condition(since_us, seen.header and header_stamp(seen.header), is_load=is_load)
        earliest_us = header_time(seen.header) + STAMP_STEP_US if seen.header else 0
        value = seen.salted[SALT_BYTES:] if isinstance(seen, Found) else _OLD
        times = StampRange(earliest_us, TIME_US_MAX, condition=condition)
        return (yield write(client, slot, PUT, value, stamp_range=times))

    # --- verdicts ---

    def _check_kept(self, cut: _Cut, slot: bytes, stamp: bytes) -> Program[None]:
        """Fail if a correct node stores the abandoned write above the later one, which has `stamp`."""
        cluster = self.cluster
        if cluster.now_us > cut.heals_us:
            return  # The two writes may have overlapped.
        for _ in range(_LOOKS):
            yield self.sleep(2 * cluster.op_time_us // _LOOKS)
            entries = (node.node.slots.current.get(slot) for node in cluster.nodes if not node.is_byzantine)
            if not any(each and each.stamp > stamp and not is_conditional(each.stamp) for each in entries):
                continue
            if excuse := cluster.excuse_for_loss(slot, stamp_time(stamp)):
                cluster.leave_out(_NAME, excuse)
            else:
                cluster.fail(_NAME, f"a write of {slot[-10:]!r} whose caller has left replaces a later write")
            return

    def _check_landed(self, cut: _Cut, slot: bytes) -> Program[None]:
        """Fail if the old value stays, although nothing but this cut has disturbed the abandoned write."""
        cluster = self.cluster
        yield self._until(cut.heals_us + cluster.op_time_us)
        found = yield read(cut.late, slot)
        has_other_faults = not _SPOILING.isdisjoint(cluster.features) or cluster.plan.script
        is_undisturbed = not (cut.is_lossy or has_other_faults or any(node.is_byzantine for node in cluster.nodes))
        if is_undisturbed and isinstance(found, Found) and found.salted[SALT_BYTES:] == _OLD:
            cluster.fail(_NAME, f"the old value of {slot[-10:]!r} outlasts a write whose caller has left")


def _overwrite(client: ClientProcess, slot: bytes, change: Replacement) -> Step:
    return call(client, lambda core, token: core.exact(slot, Joining(Creating(lambda *_: change)), token))
