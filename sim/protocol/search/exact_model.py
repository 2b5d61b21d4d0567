"""Searches a model of compare-and-set (§17): three correct nodes, one Byzantine node and one slot.

`python -m sim.protocol.search.exact_model` searches the rules, and then leaves out each rule in turn, which has to
break an invariant.

The model has only the rules of the correct nodes, and does not use the real code. Everything else can
happen:

- Anybody proposes any header in any ballot, at any time and to any node.
- The Byzantine node has signed everything that could help.
- Everybody has every certificate that the signatures allow.

Times are small integers, and a ballot is only a time, without a writer. In the code, `h` is the number of a header and
`b` is a ballot.
"""

import random
import sys
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import Final, NamedTuple

NODES: Final = 3
NO_ENTRY: Final = -1
NEEDED: Final = 2  #: A quorum has this many correct nodes, and the Byzantine one.


@dataclass(frozen=True)
class Rules:
    """One search: the headers as (predecessor, time), the ballots, and what may happen.

    `without` has the rules to leave out.
    """

    headers: tuple[tuple[int, int], ...]
    ballots: tuple[int, ...]
    restarts: int = 0
    #: How often nodes may reap. They check only whether an entry is old enough, not whether it has expired.
    reaps: int = 0
    #: How often a node's floor may rise because the node reaped another slot of the shard.
    rises: int = 0
    #: How often time may advance. If it never does, all ballots are valid and nodes forget nothing.
    ticks: int = 0
    life: int = 1
    offsets: tuple[int, ...] = (0, 0, 0)
    skew: int = 0
    #: The `gap` of §17: nodes forget a slot only when its last ballot is `gap + life` old.
    #: `life` is how long a ballot is valid.
    gap: int = 2
    without: frozenset[str] = field(default_factory=frozenset)


class Node(NamedTuple):
    """The slot at a correct node. `floor` is a time. `start` is the time of a restart, or -1 if the node may vote."""

    current: int = NO_ENTRY
    promised: int = 0
    voted: int = NO_ENTRY
    locked: int = NO_ENTRY
    lock_ballot: int = 0
    certified: int = 0  #: The ballot of the certificate that came with `current`.
    floor: int = 0
    start: int = -1


class State(NamedTuple):
    nodes: tuple[Node, ...]
    votes: int = 0
    grants: int = 0
    forgotten: int = 0  #: A bit set (`Model.bit`) of the grants that nodes forgot by a restart or by reaping.
    acknowledged: int = 0  #: Which node has answered OK to the commit of which header.
    now: int = 0
    restarts: int = 0
    reaps: int = 0
    rises: int = 0


class Violation(Exception):
    """A broken invariant. The text says which one, and for which headers."""


class Model:
    """The possible steps under some `Rules`, and the invariants of all states."""

    def __init__(self, rules: Rules) -> None:
        self.rules = rules
        self.headers = rules.headers
        self.count = len(rules.headers)
        self.broken = rules.without
        self.order = {b: i for i, b in enumerate(rules.ballots)}
        self.width = self.count * len(rules.ballots)
        self.places = [(h, b) for h in range(self.count) for b in rules.ballots]
        self.mask = {(h, b): sum(1 << self.bit(node, h, b) for node in range(NODES)) for h, b in self.places}
        self.needed = 1 if "decision by 2f" in self.broken else NEEDED

    def bit(self, node: int, h: int, b: int) -> int:
        return node * self.width + h * len(self.order) + self.order[b]

    def quorum(self, signed: int, h: int, b: int) -> bool:
        return (signed & self.mask[h, b]).bit_count() >= NEEDED

    def decided(self, grants: int) -> list[tuple[int, int]]:
        return [p for p in self.places if (grants & self.mask[p]).bit_count() >= self.needed]

    def ancestors(self, h: int) -> set[int]:
        line = {h}
        while self.headers[h][0] != NO_ENTRY:
            h = self.headers[h][0]
            line.add(h)
        return line

    def time_of(self, h: int) -> int:
        return 0 if h == NO_ENTRY else self.headers[h][1]

    # --- the rules of section 17 ---

    def in_window(self, node: Node, clock: int, b: int) -> bool:
        if not self.rules.ticks:
            return True
        old = b <= clock - self.rules.life and "ballots live for ever" not in self.broken
        return not old and b <= clock + self.rules.skew and b > node.floor

    def fits(self, node: Node, h: int) -> bool:
        after, at = self.headers[h]
        if node.current != after:
            return "kept after current changed" in self.broken and node.current != h
        if after == NO_ENTRY and "headers below the floor" not in self.broken:
            return at > node.floor or h in (node.voted, node.locked)
        return True

    def may_vote(self, state: State, node: Node, clock: int, h: int, b: int) -> bool:
        if node.start >= 0 and "votes while it recovers" not in self.broken:
            return False
        if b < self.headers[h][1] or not self.in_window(node, clock, b) or not self.fits(node, h):
            return False
        if b < node.promised:
            return False
        if b == node.promised and node.voted != h and "votes twice" not in self.broken:
            return False
        if node.locked == NO_ENTRY or node.locked == h or "no lock check" in self.broken:
            return True
        least = 0 if "any certificate unlocks" in self.broken else node.lock_ballot
        if "no justification" in self.broken and b > node.lock_ballot:
            return True
        return any(self.quorum(state.votes, h, below) for below in self.order if least < below < b)

    def may_lock(self, state: State, node: Node, clock: int, h: int, b: int) -> bool:
        if node.start >= 0 and "votes while it recovers" not in self.broken:
            return False
        if not self.quorum(state.votes, h, b) or not self.in_window(node, clock, b) or not self.fits(node, h):
            return False
        return b >= node.promised or ("locks below its promise" in self.broken and b >= node.lock_ballot)

    def stored(self, node: Node, h: int, b: int) -> tuple[Node, bool]:
        """Return the node after a commit of h with a certificate of ballot b, and whether it answers OK."""
        at = self.time_of(h)
        promised = max(node.promised, b)
        if node.current != NO_ENTRY and at <= self.time_of(node.current):
            return node, True
        if node.current == NO_ENTRY and at <= node.floor and (h not in (node.locked, node.voted)):
            return node, False
        voted = node.voted if promised == node.promised else NO_ENTRY
        keep = node.lock_ballot > b and self.time_of(node.locked) > at
        locked, lock_ballot = (node.locked, node.lock_ballot) if keep else (NO_ENTRY, 0)
        if promised == at and not keep:
            promised = 0
            voted = NO_ENTRY
        return Node(h, promised, voted, locked, lock_ballot, b, node.floor, node.start), True

    def recovered(self, state: State, who: int, clock: int) -> Iterator[Node]:
        """Yield the states in which a restarted node can end its recovery. The Byzantine node may report anything."""
        rules = self.rules
        node = state.nodes[who]
        wait = rules.gap + rules.life + 2 * rules.skew
        if clock < node.start + wait and "recovers without waiting" not in self.broken:
            return
        others = [other for i, other in enumerate(state.nodes) if i != who]
        certified = self.decided(state.grants)
        for shown in [(NO_ENTRY, 0), *certified]:
            for lock in [(NO_ENTRY, 0), *[p for p in self.places if self.quorum(state.votes, *p)]]:
                entries = [(o.current, o.certified) for o in others if o.current != NO_ENTRY]
                entries += [(node.current, node.certified)] if node.current != NO_ENTRY else []
                entries += [shown] if shown[0] != NO_ENTRY else []
                best, ballot = max(entries, key=lambda e: (self.time_of(e[0]), e[1]), default=(NO_ENTRY, 0))
                floor = max(node.floor, clock - rules.life + rules.skew)
                if (
                    best != NO_ENTRY
                    and any(o.current == NO_ENTRY and o.floor >= self.time_of(best) for o in others)
                    and best != node.current
                ):
                    continue  # The entry is doubtful: the node stays silent and asks again.
                locks = [(o.lock_ballot, o.locked) for o in others] + [(lock[1], lock[0])]
                if "recovers without locks" in self.broken:
                    locks = [(0, NO_ENTRY)]
                lock_ballot, locked = max(locks)
                if lock_ballot <= ballot:
                    lock_ballot = 0
                    locked = NO_ENTRY
                floors = [other.floor for other in others if other.current == NO_ENTRY]
                if (
                    locked != NO_ENTRY
                    and any(above >= self.time_of(locked) for above in floors)
                    and "adopts doubtful locks" not in self.broken
                ):
                    continue
                yield Node(best, max(ballot, lock_ballot), NO_ENTRY, locked, lock_ballot, ballot, floor, -1)

    # --- transitions ---

    def granted_by(self, state: State, who: int) -> int:
        return state.grants & (((1 << self.width) - 1) << (who * self.width))

    def successors(self, state: State) -> Iterator[tuple[str, State]]:
        rules = self.rules
        certified = self.decided(state.grants)
        for who, node in enumerate(state.nodes):
            clock = state.now + rules.offsets[who]

            def put(after: Node, who: int = who, **changes: int) -> State:
                nodes = (*state.nodes[:who], after, *state.nodes[who + 1 :])
                return state._replace(nodes=nodes, **changes)

            for h, b in self.places:
                bit = 1 << self.bit(who, h, b)
                if not state.votes & bit and self.may_vote(state, node, clock, h, b):
                    yield f"{who} votes {h}@{b}", put(node._replace(promised=b, voted=h), votes=state.votes | bit)
                if not state.grants & bit and self.may_lock(state, node, clock, h, b):
                    locked = node._replace(promised=max(b, node.promised), locked=h, lock_ballot=b)
                    if b > node.promised:
                        locked = locked._replace(voted=NO_ENTRY)
                    yield f"{who} grants {h}@{b}", put(locked, grants=state.grants | bit)
            for h, b in certified:
                after, ok = self.stored(node, h, b)
                said = state.acknowledged | (1 << (who * self.count + h) if ok else 0)
                if after != node or said != state.acknowledged:
                    yield f"{who} stores {h}@{b}", put(after, acknowledged=said)
            if state.restarts < rules.restarts and rules.ticks:
                floor = max(node.floor, clock + 2 * rules.skew)
                if "restarts without a floor" in self.broken:
                    floor = 0
                fresh = Node(floor=floor, start=clock)
                # A node that restarts alone stays silent until it has recovered. If several restart together, their
                # grants may be lost.
                silent = [i for i, other in enumerate(state.nodes) if other.start >= 0 and i != who]
                forgotten = state.forgotten
                for i in [*silent, who] if silent else ():
                    forgotten |= self.granted_by(state, i)
                yield f"{who} restarts", put(fresh, restarts=state.restarts + 1, forgotten=forgotten)
            if node.start >= 0:
                for found in self.recovered(state, who, clock):
                    yield f"{who} recovers", put(found)
            elif state.reaps < rules.reaps and (node.current != NO_ENTRY or node.locked != NO_ENTRY):
                newest = max(node.certified, node.lock_ballot, self.time_of(node.current))
                is_old = clock > newest + rules.gap + rules.life
                if "forgets votes" not in self.broken:
                    is_old = is_old and clock > node.promised + rules.life
                if is_old or "reaps what is young" in self.broken:
                    floor = max(node.floor, clock - rules.life)
                    if "reaps to the stamp" in self.broken:
                        floor = max(node.floor, self.time_of(node.current))
                    forgotten = state.forgotten | self.granted_by(state, who)
                    yield f"{who} reaps", put(Node(floor=floor), reaps=state.reaps + 1, forgotten=forgotten)
            if state.rises < rules.rises and clock - rules.life > node.floor:
                yield f"{who}'s floor rises", put(node._replace(floor=clock - rules.life), rises=state.rises + 1)
        if state.now < rules.ticks:
            yield "tick", state._replace(now=state.now + 1)

    # --- invariants ---

    def check(self, state: State) -> None:
        decided = self.decided(state.grants)
        for b in self.order:
            if sum(self.quorum(state.votes, h, b) for h in range(self.count)) > 1:
                raise Violation(f"two headers are locked in ballot {b}")
        for h, b in decided:
            lost = (state.forgotten & self.mask[h, b]).bit_count()
            for other, later in decided:
                if other == h or later <= b:
                    continue
                if self.time_of(other) <= self.time_of(h):
                    raise Violation(f"{other}@{later} is decided after {h}@{b} with a lower token")
                after = self.headers[other][0]
                if h in self.ancestors(other):
                    continue
                if after != NO_ENTRY and not self.is_fresh(decided, other, h, b):
                    raise Violation(f"{other}@{later} is decided after {h}@{b} and does not descend from it")
                if not lost:
                    raise Violation(f"{other}@{later} follows an absent slot after {h}@{b}, which nobody forgot")
                root = next(g for g in self.ancestors(other) if self.headers[g][0] == NO_ENTRY)
                if self.time_of(root) - b < self.rules.gap:
                    raise Violation(f"{other}@{later} follows an absent slot too soon after {h}@{b}")
        afters = [self.headers[h][0] for h in {h for h, _ in decided} if self.headers[h][0] != NO_ENTRY]
        if len(set(afters)) < len(afters):
            raise Violation("two headers with one predecessor are decided")
        for who, node in enumerate(state.nodes):
            for h in range(self.count):
                if state.acknowledged >> (who * self.count + h) & 1:
                    newer = node.current != NO_ENTRY and self.time_of(node.current) >= self.time_of(h)
                    if not newer and not (node.current == NO_ENTRY and node.floor >= self.time_of(h)):
                        raise Violation(f"node {who} acknowledged {h} and shows something older")

    def is_fresh(self, decided: list[tuple[int, int]], other: int, h: int, b: int) -> bool:
        """Return whether `other` has an ancestor, except `h`, that was decided for an absent slot after ballot `b`."""
        return any(
            x > b and self.headers[g][0] == NO_ENTRY and g in self.ancestors(other) for g, x in decided if g != h
        )


class Outcome(NamedTuple):
    states: int
    transitions: int
    complete: bool
    trace: tuple[str, ...]
    fault: str


def explore(rules: Rules, states_max: int = 2_000_000) -> Outcome:
    """Search all states breadth first, up to `states_max`. A violation comes with the shortest way to it.

    The search remembers only a 64-bit hash of each state.
    """
    model = Model(rules)
    first = _canonical(model, State((Node(),) * NODES))
    parents = {hash(first): 0}
    layer = [first]
    transitions = 0
    while layer:
        following: list[State] = []
        for state in layer:
            for _, after in model.successors(state):
                transitions += 1
                after = _canonical(model, after)
                name = hash(after)
                if name in parents:
                    continue
                parents[name] = hash(state)
                try:
                    model.check(after)
                except Violation as error:
                    return Outcome(len(parents), transitions, False, _way(model, parents, name), str(error))
                following.append(after)
                if len(parents) >= states_max:
                    return Outcome(len(parents), transitions, False, (), "")
        layer = following
    return Outcome(len(parents), transitions, True, (), "")


def walk(rules: Rules, walks: int, seed: int = 0, steps_max: int = 80) -> Outcome:
    """Take random paths through the states, each of at most `steps_max` steps. They get deeper than `explore`."""
    model = Model(rules)
    draw = random.Random(seed)
    transitions = 0
    for _ in range(walks):
        state = State((Node(),) * NODES)
        way = []
        for _ in range(steps_max):
            ways = list(model.successors(state))
            if not ways:
                break
            # Sometimes prefer a step in which time passes. Otherwise most paths would end before it does.
            label, state = ways[-1] if ways[-1][0] == "tick" and draw.random() < 0.15 else draw.choice(ways)
            transitions += 1
            way.append(label)
            try:
                model.check(state)
            except Violation as error:
                return Outcome(transitions, transitions, False, tuple(way), str(error))
    return Outcome(transitions, transitions, True, (), "")


def _canonical(model: Model, state: State) -> State:
    """Return the state with its nodes in a fixed order, because correct nodes with equal clocks are interchangeable."""
    if len(set(model.rules.offsets)) > 1:
        return state
    width = model.width
    low = (1 << width) - 1
    short = (1 << model.count) - 1
    rows = [
        (
            node,
            state.votes >> (i * width) & low,
            state.grants >> (i * width) & low,
            state.forgotten >> (i * width) & low,
            state.acknowledged >> (i * model.count) & short,
        )
        for i, node in enumerate(state.nodes)
    ]
    rows.sort()
    return state._replace(
        nodes=tuple(row[0] for row in rows),
        votes=sum(row[1] << (i * width) for i, row in enumerate(rows)),
        grants=sum(row[2] << (i * width) for i, row in enumerate(rows)),
        forgotten=sum(row[3] << (i * width) for i, row in enumerate(rows)),
        acknowledged=sum(row[4] << (i * model.count) for i, row in enumerate(rows)),
    )


def _way(model: Model, parents: dict[int, int], name: int) -> tuple[str, ...]:
    names = [name]
    while parents[names[-1]]:
        names.append(parents[names[-1]])
    state = _canonical(model, State((Node(),) * NODES))
    steps = []
    for wanted in reversed(names[:-1]):
        for label, after in model.successors(state):
            after = _canonical(model, after)
            if hash(after) == wanted:
                steps.append(label)
                state = after
                break
    return tuple(steps)


TWO: Final = ((NO_ENTRY, 1), (NO_ENTRY, 2))
LINE: Final = (*TWO, (0, 2))
LATE: Final = ((NO_ENTRY, 1), (NO_ENTRY, 4))
TREE: Final = (*TWO, (0, 2), (0, 3), (1, 3))
RESTART: Final = Rules(LATE, (1, 4), restarts=1, ticks=4, gap=1)
REAP: Final = Rules(LATE, (1, 4), reaps=2, ticks=4, gap=1)
AGAIN: Final = Rules(TWO, (1, 5), reaps=2, ticks=5, gap=2)
VOTED: Final = Rules(((NO_ENTRY, 1), (0, 2), (NO_ENTRY, 5)), (1, 3, 5), reaps=2, ticks=5, gap=1)
DOUBT: Final = Rules(TWO, (1, 2, 5), restarts=1, reaps=1, ticks=5, gap=1)
SKEWED: Final = replace(
    RESTART, headers=((NO_ENTRY, 1), (NO_ENTRY, 7)), ballots=(1, 7), ticks=7, offsets=(0, 1, 0), skew=1
)

#: The searches, by name. "no time" means that time never advances.
EXPLORED: Final = {
    "two headers, two ballots, no time": Rules(TWO, (1, 2)),
    "two headers and a successor, two ballots, no time": Rules(LINE, (1, 2)),
    "two headers, three ballots, no time": Rules(TWO, (1, 2, 3)),
    "one restart": RESTART,
    "one restart, clocks that differ": SKEWED,
    "two restarts, one after another or at once": replace(RESTART, restarts=2),
    "reaping": REAP,
    "an old header after reaping": AGAIN,
    "reaping after a vote for a header that was never decided": VOTED,
    "reaping, a restart, and a floor that rises": replace(REAP, reaps=1, restarts=1, rises=1),
}
WALKED: Final = {
    "five headers, four ballots, no time": Rules(TREE, (1, 2, 3, 4)),
    "restarts and reaping": Rules(
        ((NO_ENTRY, 1), (0, 2), (NO_ENTRY, 5), (0, 5), (NO_ENTRY, 6)),
        (1, 2, 5, 6),
        restarts=2,
        reaps=2,
        rises=2,
        ticks=9,
        life=2,
        gap=1,
    ),
}
MODEL_MUTANTS: Final = {
    "votes twice": Rules(LINE, (1, 2)),
    "locks below its promise": Rules(TWO, (1, 2)),
    "no lock check": Rules(TWO, (1, 2)),
    "no justification": Rules(TWO, (1, 2)),
    "any certificate unlocks": Rules(LINE, (1, 2, 3)),
    "decision by 2f": Rules(TWO, (1, 2)),
    "kept after current changed": Rules(TWO, (1, 2)),  # accepts headers that do not replace the current entry
    "votes while it recovers": RESTART,
    "recovers without waiting": RESTART,
    "recovers without locks": RESTART,
    "restarts without a floor": RESTART,
    "ballots live for ever": RESTART,
    "headers below the floor": AGAIN,
    "reaps what is young": REAP,
    "forgets votes": VOTED,
    "reaps to the stamp": AGAIN,  # raises the floor only to the reaped entry's time, not to now - `life`
}

if __name__ == "__main__":
    states_max = int(sys.argv[1]) if len(sys.argv) > 1 else 2_000_000
    for name, rules in EXPLORED.items():
        found = explore(rules, states_max)
        how = found.fault or ("complete" if found.complete else "not complete")
        print(f"{name}: {found.states:,} states, {found.transitions:,} transitions; {how} {found.trace}", flush=True)
    for name, rules in WALKED.items():
        found = walk(rules, 20_000)
        print(f"{name}: {found.transitions:,} random steps; {found.fault or 'nothing found'} {found.trace}", flush=True)
    for name, rules in (MODEL_MUTANTS | {"adopts doubtful locks": DOUBT}).items():
        found = explore(replace(rules, without=frozenset([name])), states_max)
        print(f"with the bug {name!r}: {found.states:,} states, {found.fault or 'NOT CAUGHT'}", flush=True)
