"""Searches every run of compare-and-set in the real core, within bounds (§17).

Writers append their number to the value that they find, and a reader reads. Besides the deviations of
sim/protocol/search/explorer.py, a client can die in the middle of an operation. The search checks in every state:

- No two headers can be locked in one ballot.
- All decided headers form one line, in which each replaces its predecessor. A header counts as decided if q nodes, the
  Byzantine one included, may have granted it in one ballot.
- Clients see only entries of this line, and none that is older than an entry that was seen before.

`again` gives the first writer further operations, which replace its own entry without a read. If `again` is 2, the last
one changes nothing.
"""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, fields, replace
from hashlib import blake2b
from itertools import pairwise
from typing import Any, Final

from quorumcache.core import messages as m
from quorumcache.core.client.exact.draft import Changer, Creating, Replacement
from quorumcache.core.client.exact.write import ExactWrite
from quorumcache.core.client.outcome import Decided, Found, Missed, Outcome, Unchanged
from quorumcache.core.config.model import EXACT
from quorumcache.core.model import (
    PUT,
    digest_of,
    header_stamp,
    header_time,
    parse_header,
    stamp_of,
    stamp_time,
)
from quorumcache.core.proofs.ballots import signed_together
from quorumcache.core.proofs.lineage import lineage_of
from sim.base.patches import patched
from sim.protocol.search.copying import clone
from sim.protocol.search.explorer import (
    LIAR,
    NODE_KEYS,
    SLOT,
    Bounds,
    Broken,
    Client,
    Explorer,
    Message,
    Result,
    State,
    configuration_of,
)
from sim.protocol.world.split_requests import asked_in, entry_in, statement_for, told_in, told_together

#: The Byzantine node's plans: whether it signs every request, whether it confirms commits, and its answer to readers.
#: If it does not sign, it refuses and names a later ballot.
EXACT_PLANS: Final = (
    (True, True, "oldest"),
    (True, False, "absent, high floor"),
    (True, True, "absent"),
    (False, True, "oldest"),
    (False, False, "silent"),
)


@dataclass(frozen=True)
class _ExactState(State):
    """`signed` has everything that correct nodes have signed, as (whether it is a grant, ballot, header, node)."""

    signed: frozenset[tuple[bool, bytes, bytes, int]] = frozenset()

    def mark(self) -> bytes:
        rest = b"".join(
            b"%d%b%b%d" % (grant, ballot, digest_of(raw), i) for grant, ballot, raw, i in sorted(self.signed)
        )
        return blake2b(super().mark() + rest, digest_size=16).digest()


def _append(number: int) -> Changer:
    """Return a change that appends `number` to the current value."""
    return Creating(lambda header, salted, _now_us: Replacement(PUT, salted[16:] + b"%d" % number))


class ExactExplorer(Explorer):
    """Searches the runs of one slot that is written by compare-and-set.

    If `hasty` is True, clients raise their ballot without checking whether another client's header was decided. They
    disturb each other far more often then, and the rules must still hold.
    """

    plans = EXACT_PLANS

    def __init__(self, bounds: Bounds, *, hasty: bool = True, **named: Any) -> None:
        super().__init__(bounds, configuration=configuration_of(EXACT), **named)
        self._hasty = hasty

    def run(self) -> Result:
        """Search, and return the result."""
        pause = ExactWrite._pause

        def without_a_look(write: ExactWrite, now_us: int) -> None:
            write._reads_first = False
            pause(write, now_us)

        with patched(ExactWrite, "_pause", without_a_look if self._hasty else pause):
            return super().run()

    def _first(self, plan: tuple[bool, bool, str]) -> _ExactState:
        first = super()._first(plan)
        return _ExactState(**{field.name: getattr(first, field.name) for field in fields(first)})

    def _steps(self, state: State) -> Iterator[tuple[str, Any]]:
        yield from super()._steps(state)
        if state.deviations and state.evictions:
            for i, client in enumerate(state.clients):
                if client.busy and client.writes:
                    yield f"client {i} dies", lambda i=i: self._die(state, i)

    def _faults(self, state: State) -> Iterator[tuple[str, Any]]:
        # Nodes evict no exact entries. Here, `evictions` limits how many clients die.
        return super()._faults(replace(state, evictions=0))

    def _die(self, state: State, i: int) -> State:
        client = clone(state.clients[i])
        client.core.abandon(state.now_us)
        client.core.done.clear()
        client.core.outbox.clear()
        client.left, client.busy = 0, False
        state = replace(state, deviations=state.deviations - 1, evictions=state.evictions - 1)
        return self._with_client(state, i, client)

    def _queue(self, client: Client, i: int) -> None:
        if i == client.left == 0 and self.bounds.again == 2:
            client.core.exact(SLOT, lambda _header, _salted, _now_us: None, i)
        elif client.writes:
            client.core.exact(SLOT, _append(i + 2 * client.left), i)
        else:
            client.core.read(SLOT, i)

    # --- what nodes sign ---

    def _answered(self, state: State, message: Message, reply: m.Reply) -> State:
        request = message.body
        if isinstance(request, m.VoteAll | m.LockAll) and isinstance(reply, m.BallotsReply):
            (reply,) = told_in(request, reply)
            (request,) = asked_in(request)
        if not isinstance(request, m.Vote | m.Lock) or not isinstance(reply, m.BallotReply) or reply.code:
            return state
        assert isinstance(state, _ExactState)
        one = (isinstance(request, m.Lock), request.ballot, request.header, message.node)
        if one in state.signed:
            return state
        signed = state.signed | {one}
        self._check(signed)
        return replace(state, signed=signed)

    def _check(self, signed: frozenset[tuple[bool, bytes, bytes, int]]) -> None:
        locked = [ballot for ballot, _ in self._at_quorum(signed, grants=False)]
        if len(set(locked)) < len(locked):
            raise Broken("two headers may be locked in one ballot")
        line = self._line(signed)
        for before, after in pairwise(line):
            if lineage_of(parse_header(after).metadata).after != digest_of(before):
                raise Broken("two headers may be decided although neither replaces the other")
            if header_time(after) <= header_time(before):
                raise Broken("two headers may be decided although the fencing token does not rise")

    def _line(self, signed: frozenset[tuple[bool, bytes, bytes, int]]) -> list[bytes]:
        return sorted({raw for _, raw in self._at_quorum(signed, grants=True)}, key=header_stamp)

    def _at_quorum(self, signed: frozenset[tuple[bool, bytes, bytes, int]], grants: bool) -> list[tuple[bytes, bytes]]:
        """Return each ballot and header that may have q grants, or else q votes."""
        counts = Counter((ballot, raw) for is_grant, ballot, raw, _ in signed if is_grant == grants)
        return [pair for pair, count in counts.items() if count >= self._configuration.q - self.bounds.liar]

    # --- what clients are told ---

    def _judge(self, state: State, client: Client, outcome: Outcome) -> State:
        assert isinstance(state, _ExactState)
        if isinstance(outcome, Missed) and client.least and state.restarts == self.bounds.restarts:
            raise Broken("a read found nothing, although an entry was decided before it began")
        if not isinstance(outcome, Decided | Found | Unchanged) or not outcome.header:
            return state
        line = self._line(state.signed)
        stamp = header_stamp(outcome.header)
        if outcome.header not in line:
            raise Broken("an operation returned an entry that was never decided")
        if stamp < client.least or (stamp == client.least and isinstance(outcome, Decided)):
            raise Broken("an operation returned an older entry than another had returned before it began")
        written = line[: line.index(outcome.header) + 1]
        if len(outcome.salted) != 16 + len(written):
            raise Broken(f"the value is {outcome.salted[16:]!r}, but {len(written)} changes were decided")
        if len(set(outcome.salted[16:])) < len(written):
            raise Broken(f"the value is {outcome.salted[16:]!r}: one change took effect twice")
        return replace(state, settled=max(state.settled, stamp))

    # --- the liar ---

    def _liar_answers(self, state: State, message: Message, reply: m.Reply | None) -> State:
        if isinstance(message.body, m.CommitAll):
            # The Byzantine node knows this entry, because earlier requests brought it all the parts. Instead of
            # assembling them, copy the entry from a node that has locked or stored it.
            entries = [entry for node in state.nodes if (entry := entry_in(node, message.body)) is not None]
            known = {entry.header: entry for entry in (*entries[:1], *state.known)}
            state = replace(state, known=tuple(known.values()))
        return super()._liar_answers(state, message, reply)

    def _lie(self, state: State, request: m.Request) -> m.Reply | None:
        if isinstance(request, m.CommitAll):
            return m.CommitReply(request.id, state.now_us, bytes([m.OK]), []) if state.plan[1] else None
        if isinstance(request, m.VoteAll | m.LockAll):
            (alone,) = asked_in(request)
            told = self._lie(state, alone)
            assert isinstance(told, m.BallotReply)
            return told_together(request, [told], NODE_KEYS[LIAR].sign)
        if not isinstance(request, m.Vote | m.Lock):
            return super()._lie(state, request)
        if not state.plan[0]:
            ballot = stamp_of(stamp_time(request.ballot) + 1, bytes(32), 0)
            return m.BallotReply(request.id, state.now_us, m.BUSY, ballot=ballot)
        # Sign a tree with a second leaf, so that the receiver has a Merkle path to check.
        proof = signed_together([b"something else", statement_for(request)], NODE_KEYS[LIAR].sign)[0][1]
        return m.BallotReply(request.id, state.now_us, 0, proof)
