"""The promises of an ordinary day. Each function yields the breaches of one, from the calls and the sent writes."""

import asyncio
import math
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from quorumcache.errors import OutcomeUnknown, Unavailable
from sim.product.plan import CLOCK_SKEW_US

SKEW_S: Final = CLOCK_SKEW_US / 1e6
#: The round trips to join the queue of an exact key, and to be called.
QUEUE_TRIPS: Final = 2
#: A client has so many operations in flight at least. Further ones may wait for them.
WINDOW_PLACES: Final = 256


@dataclass
class Call:
    """One call of a program, or a few that belong together, such as a lock's block."""

    name: str
    client: str
    key: str
    began_s: float
    #: The round trips that it may take alone, and the time of the program's own code in it.
    trips: int
    work_s: float = 0
    #: The agent of the client, if it has one.
    sender: str = ""
    takes_turns: bool = False
    places: int = 1
    limit_s: float | None = None
    ended_s: float = math.inf
    error: BaseException | None = None

    def __str__(self) -> str:
        return f"{self.name} of {self.key} by {self.client} at {self.began_s:.3f} s"

    def alone_s(self, trip_s: float) -> float:
        """Return the time that the call may take if no other call runs."""
        return self.trips * trip_s + self.work_s


@dataclass(frozen=True)
class Write:
    """A step of a write that has reached a node."""

    client: str
    key: str
    at_s: float
    #: Its expiry, or None.
    expires_s: float | None = None
    #: Whether it is only the read or the first vote of an attempt. No node has its value, so the client may drop it.
    is_secret: bool = False


def failures(calls: Sequence[Call]) -> Iterator[str]:
    """Yield the calls that failed before their time limit, if any. Nodes need no time, so they are never overloaded."""
    for call in calls:
        took_s = call.ended_s - call.began_s
        is_time_over = call.limit_s is not None and took_s >= call.limit_s - SKEW_S
        has_timed_out = is_time_over and isinstance(call.error, Unavailable | OutcomeUnknown)
        if not (has_timed_out or isinstance(call.error, asyncio.CancelledError | None)):
            yield f"{call} fails after {took_s:.3f} s: {call.error!r}"


def wrong_lives(writes: Sequence[Write], lives_s: Mapping[str, tuple[float, float]]) -> Iterator[str]:
    """Yield the writes that bring a new expiry outside the shortest and longest life of their key."""
    seen = set()
    for write in writes:
        if write.is_secret or write.expires_s is None or write.key not in lives_s:
            continue
        (least_s, most_s), left_s = lives_s[write.key], write.expires_s - write.at_s
        if (write.key, write.expires_s) not in seen and not least_s - SKEW_S <= left_s <= most_s + SKEW_S:
            yield f"{write.client} writes {write.key} at {write.at_s:.3f} s with {left_s:.3f} s left of {most_s:.3f} s"
        seen.add((write.key, write.expires_s))


def delays(calls: Sequence[Call], trip_s: float, now_s: float) -> Iterator[str]:
    """Yield the calls that took longer than their round trips, and the turns of the calls ahead of them."""
    for call in calls:
        took_s = min(call.ended_s, now_s) - call.began_s
        if took_s <= call.alone_s(trip_s):
            continue
        others = [x for x in calls if x is not call and x.began_s < call.ended_s and x.ended_s > call.began_s]
        allowed_s = call.alone_s(trip_s) + _full_windows_count(call, others) * call.trips * trip_s
        ahead = _ahead_of(call, calls, allowed_s, trip_s)
        if ahead:  # The first attempt may be lost, so the call needs a turn too.
            turns = [*ahead, call] if call.takes_turns else [call]
            allowed_s += sum(each.alone_s(trip_s) + QUEUE_TRIPS * trip_s for each in turns)
        if took_s > allowed_s:
            verb = "takes" if call.ended_s <= now_s else "still waits after"
            yield f"{call} {verb} {took_s:.3f} s, and may take {allowed_s:.3f} s with {len(ahead)} calls ahead"


def _full_windows_count(call: Call, others: Sequence[Call]) -> int:
    """Return how often the client's open calls fill its window. All waiters for one key count as one call."""
    own = [each for each in (call, *others) if (each.sender or each.client) == (call.sender or call.client)]
    places = {each.key if each.takes_turns else id(each): each.places for each in own}
    return sum(places.values()) // WINDOW_PLACES


def _ahead_of(call: Call, calls: Sequence[Call], attempt_s: float, trip_s: float) -> list[Call]:
    """Return the calls for the same key that began before the end of the first attempt, or get an earlier round.

    Clients take turns. So for each earlier call of the same client, each other client may make one call.
    """
    joined_s = call.began_s + attempt_s + QUEUE_TRIPS * trip_s
    rivals = (each for each in calls if each.key == call.key and each is not call)
    # A transaction or a cancelled call tidies up after its end.
    met = [x for x in rivals if x.began_s <= call.ended_s and x.ended_s + x.trips * trip_s >= call.began_s]
    ahead = [each for each in met if each.began_s <= joined_s]
    rounds_count = sum(each.client == call.client for each in ahead)
    turns = Counter[str]()
    for later in (each for each in met if each.began_s > joined_s and each.client != call.client):
        turns[later.client] += 1
        if turns[later.client] <= rounds_count:
            ahead.append(later)
    return ahead


def false_doubts(calls: Sequence[Call], writes: Sequence[Write], trip_s: float) -> Iterator[str]:
    """Yield the calls with OutcomeUnknown whose client sent no write of their key."""
    sent = defaultdict(list)
    for write in writes:
        sent[write.client, write.key].append(write)

    def explains(write: Write, call: Call) -> bool:
        if write.is_secret:
            return abs(write.at_s - call.ended_s) <= trip_s
        return call.began_s <= write.at_s <= call.ended_s + call.alone_s(trip_s)

    for call in calls:
        own = sent[call.sender or call.client, call.key]
        if isinstance(call.error, OutcomeUnknown) and not any(explains(x, call) for x in own):
            yield f"{call} raises OutcomeUnknown at {call.ended_s:.3f} s, although no write was under way"


def wrong_sum(calls: Sequence[Call], total: int) -> Iterator[str]:
    """Yield a problem unless `calls`, which each add 1 to the same key, explain its `total`."""
    done = sum(call.error is None and call.ended_s < math.inf for call in calls)
    refused = sum(isinstance(call.error, Unavailable) for call in calls)
    if not done <= total <= len(calls) - refused:
        yield f"{calls[0].key} is {total} after {len(calls)} calls: {done} succeeded and {refused} were refused"
