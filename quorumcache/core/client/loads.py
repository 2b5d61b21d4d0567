"""The client's side of §3c: a loader asks for the deletions of its key, and a deletion asks for the loaders.

Either may go on without the other only if q nodes rule out that they have met. So a liar hides neither.
"""

from collections import Counter
from functools import partial
from operator import attrgetter
from typing import Annotated, Any, Final, NamedTuple

from msgspec import Meta, Struct

from quorumcache.core import messages as m
from quorumcache.core.client.context import ClientContext
from quorumcache.core.client.failures import rejection, too_few
from quorumcache.core.client.listing import ScanPart, position_of
from quorumcache.core.client.operation import Operation
from quorumcache.core.client.outcome import UNAVAILABLE, Doubted, Failed, Listed, Outcome
from quorumcache.core.client.tally import LOST, PENDING, WON, Tally
from quorumcache.core.config import Group
from quorumcache.core.model import TIME_US_MAX

#: The rates of two correct clocks differ by at most one part in so many.
_DRIFT_PART: Final = 1000


class LoadBegin(Struct, frozen=True):
    """When a loader began: on the client's clock, and as far as `Doubted.clocks_us` has told, on those of nodes."""

    own_us: int
    clocks_us: Annotated[dict[bytes, int], Meta(max_length=1 << 16)]


class Asker(NamedTuple):
    """A loader that `began`, or else a deletion. Its `slots` belong to `group`."""

    group: Group
    slots: list[bytes]
    began: LoadBegin | None
    token: Any


def questions_of(context: ClientContext, askers: list[Asker], now_us: int) -> list[LoadsQuestion]:
    """Start the questions of `askers`. Deletions share requests, and so do loaders that ask for the first time."""
    batches: list[list[Asker]] = []
    filling: dict[tuple[bytes, bool], tuple[list[Asker], int]] = {}
    for asker in askers:
        if asker.began is not None and asker.began.clocks_us:
            batches.append([asker])
            continue
        kind = asker.group.id, asker.began is None
        batch, count = filling.get(kind, ([], m.READ_SLOTS_MAX))
        if count + len(asker.slots) > m.READ_SLOTS_MAX:
            batch, count = [], 0
            batches.append(batch)
        batch.append(asker)
        filling[kind] = batch, count + len(asker.slots)
    return [LoadsQuestion(context, batch, now_us) for batch in batches]


class LoadsQuestion(Operation):
    """Sends `NoteLoads` for loaders, or `StopLoads` for deletions. Each asker gets `Doubted` or `Failed`."""

    __slots__ = ("_askers", "_began", "_clocks_us", "_context", "_request", "_tally")

    def __init__(self, context: ClientContext, askers: list[Asker], now_us: int) -> None:
        group = askers[0].group
        slots = [slot for asker in askers for slot in asker.slots]
        # An earlier beginning only adds doubts.
        began = min((x.began for x in askers if x.began is not None), key=attrgetter("own_us"), default=None)
        configuration = context.configuration
        super().__init__(now_us, now_us + configuration.op_time_us)
        self._context = context
        self._began = began
        self._askers = askers
        #: Each answer says for each slot whether the node rules a meeting out.
        self._tally: Tally[list[bool]] = Tally(group.members, configuration.q)
        self._clocks_us = {} if began is None else dict(began.clocks_us)
        for node in group.members:
            if began is not None and node in context.heard_clocks_us:
                self._note_clock(node, *context.heard_clocks_us[node], began.own_us)
        kind = m.StopLoads if began is None else m.NoteLoads
        self._request: m.StopLoads | m.NoteLoads = kind(context.new_id(self), configuration.digest, slots)
        context.send(group.members, self._request)

    def outcomes_at_epoch_end(self, why: str) -> list[tuple[list[Any], Outcome]]:
        """Fail the question, because the slots may have other groups in the next epoch."""
        return [([asker.token for asker in self._askers], Failed(UNAVAILABLE, why))]

    def receive(self, request_id: int, node: int, reply: m.Reply, now_us: int) -> None:
        """Take a node's times."""
        tally = self._tally
        context = self._context
        if node not in tally.members or self.finished or not tally.awaits(node):
            return
        if isinstance(reply, m.Reject):
            tally.reject(node, reply)
        elif type(reply) is not m.LoadsReply or len(reply.times_us) != len(self._request.slots):
            context.note_lie(node)
            tally.exclude(node)
        elif tally.answer(node, self._ruled_out(node, reply, now_us), now_us):
            context.straggler_wait.plan_needed(tally, context.configuration.grace_us)
            self.deadline_us = min(tally.grace_end_us, self.end_us)
        if tally.result() == LOST:
            self._fail(rejection(tally, context.configuration))
        elif tally.result() == WON and PENDING not in map(tally.result_for, self._votes()):
            self._decide()

    def wake(self, now_us: int) -> None:
        """Decide after the grace time, send the request again, or fail after op_time."""
        tally = self._tally
        if now_us >= tally.grace_end_us:
            self._decide()
        elif now_us >= self.end_us:
            self._fail(Failed(UNAVAILABLE, too_few(tally, self._context.configuration)))
        else:
            self.late_us = self._context.trips.late_us(tally.members, len(self._request.slots))
            if self.take_resend(now_us):
                self._context.send(tally.to_ask_again(), self._request)
            self.sleep(tally.grace_end_us)

    def _ruled_out(self, node: int, reply: m.LoadsReply, now_us: int) -> list[bool]:
        if self._began is None:
            return [not until_us for until_us in reply.times_us]
        own_us = self._began.own_us
        began_us = self._note_clock(node, reply.clock_us, now_us, own_us)
        # A clock that stands still, because it was set back, has not advanced since an earlier message.
        began_us = min(began_us, reply.clock_us - _shortened(self.began_us - own_us))
        return [deleted_us < began_us for deleted_us in reply.times_us]

    def _note_clock(self, node: int, clock_us: int, heard_us: int, own_us: int) -> int:
        """Return a time that the node's clock had reached at `own_us`, given that it had `clock_us` by `heard_us`."""
        key = self._context.configuration.nodes[node].key
        reached_us = min(clock_us + _shortened(own_us - heard_us), TIME_US_MAX)
        self._clocks_us[key] = max(reached_us, self._clocks_us.get(key, 0))
        return self._clocks_us[key]

    def _votes(self) -> list[int]:
        return [sum(answers) for answers in zip(*self._tally.answers.values(), strict=True)]

    def _decide(self) -> None:
        votes = zip(self._request.slots, self._votes(), strict=True)
        doubted = {slot for slot, count in votes if count < self._tally.needed}
        self._end()
        for asker in self._askers:
            self._context.finish([asker.token], Doubted([x for x in asker.slots if x in doubted], self._clocks_us))

    def _fail(self, failed: Failed) -> None:
        self._end()
        self._context.finish([asker.token for asker in self._askers], failed)

    def _end(self) -> None:
        self.finished = True
        self._context.forget(self._request.id)


def _shortened(time_us: int) -> int:
    """Return the least that another clock has advanced while this one has advanced by `time_us`."""
    return time_us - abs(time_us) // _DRIFT_PART


class LoadsPart(ScanPart):
    """Lists the keys with loaders in one group from `start` on.

    A key is left out only if q nodes leave it out. It is doubtful if only liars may have named it.
    """

    _REPLY = m.ScanLoadsReply

    __slots__ = ()

    def __init__(
        self,
        context: ClientContext,
        namespace: bytes,
        prefix: bytes,
        infix: bytes,
        start: m.Position,
        token: Any,
        now_us: int,
    ) -> None:
        make_request = partial(m.ScanLoads, infix=infix)
        super().__init__(context, namespace, prefix, start, m.SCAN_KEYS_MAX, token, now_us, make_request)

    def _compare(self, node: int, reply: m.ScanReply) -> None:
        self._merge(is_over=False)

    def _merge(self, *, is_over: bool) -> None:
        if not self._check_all():
            return
        tally = self._tally
        q = tally.needed
        blind_us = {node: x.blind_us for node, x in tally.answers.items() if isinstance(x, m.ScanLoadsReply)}
        wait_us = sorted(blind_us.values())[q - 1]
        end, reaching = self._reach(node for node in blind_us if blind_us[node] <= wait_us)
        counts = Counter(place for node in reaching for place in self._lists[node] if place <= end)
        places = sorted(place for place, count in counts.items() if len(reaching) - count < q)
        doubtful = [at for at, place in enumerate(places) if counts[place] <= self._context.configuration.f]
        if tally.silent_count() and not is_over and (wait_us or self._is_poor(end, len(places), len(doubtful))):
            return
        wait_us = min(wait_us, self._context.configuration.load_memory_us)
        self._finish(Listed([place[2] for place in places], doubtful, position_of(end), wait_us))
