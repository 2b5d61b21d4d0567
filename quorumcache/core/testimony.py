"""Testimonies: signed reports in which a node or a client says which nodes it caught lying.

A signature shows who made a claim, and not that the claim is true. docs/reference/node-states.md says when it counts.
"""

from collections import Counter, deque
from collections.abc import Collection, Iterable
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from quorumcache.core.config import Configuration, NodeInfo
from quorumcache.core.model import Malformed, Sign, Verify

FORGED_ENTRY: Final = "forged_entry"
FALSE_READ: Final = "false_read"
HIDDEN_WRITE: Final = "hidden_write"
FALSE_GRANT: Final = "false_grant"
FALSE_LISTING: Final = "false_listing"
WITHHELD_VALUE: Final = "withheld_value"
INVALID_REPLY: Final = "invalid_reply"
#: Offence -> its description, which completes the sentence "The node ...".
OFFENCES: Final = {
    FORGED_ENTRY: "sent a forged or damaged entry",
    FALSE_READ: "answered a fast read with a value that it does not hold",
    HIDDEN_WRITE: "confirmed a write and then hid it",
    FALSE_GRANT: "granted a write that nobody signed, or gave a grant a false signature",
    FALSE_LISTING: "listed its keys differently from the entries that it holds",
    WITHHELD_VALUE: "withheld a value",
    INVALID_REPLY: "sent a reply with a false signature, proof or form",
}

MINUTE_US: Final = 60_000_000
#: An accusation ends this long after its last lie.
ACCUSATION_LIFE_US: Final = 15 * MINUTE_US
#: A witness with something to report testifies this often.
TESTIFY_US: Final = 10_000_000
ACCUSATIONS_MAX: Final = 16
FIGURES_MAX: Final = 32
TESTIMONY_BYTES_MAX: Final = 4096
#: A node keeps the testimonies of this many client processes.
CLIENT_TESTIMONIES_MAX: Final = 1024

_TESTIMONY_TAG: Final = b"quorumcache testimony 1\x00"
_Number = Annotated[int, Meta(ge=0, lt=1 << 62)]
_Key = Annotated[bytes, Meta(min_length=32, max_length=32)]
_Word = Annotated[str, Meta(max_length=64)]


class Accusation(msgspec.Struct, frozen=True, array_like=True):
    """The claim that the node with the key `node` lied at `last_us`, and `count` times in the last minute."""

    node: _Key
    offence: _Word
    last_us: _Number
    count: _Number


class CommandFigures(msgspec.Struct, frozen=True, array_like=True):
    """The calls of one Redis command in the last minute. Commands in transactions and scripts are not timed."""

    calls_count: _Number
    timed_count: _Number
    sum_us: _Number
    #: Upper bounds for the time of 99 % of the timed calls, and of all.
    p99_us: _Number
    longest_us: _Number


class Testimony(msgspec.Struct, frozen=True, array_like=True):
    """The report of one process. A later version may append fields."""

    witness: _Key
    #: A random number that tells the processes of one writer apart. It is 0 for a node.
    process: _Number
    time_us: _Number
    accusations: Annotated[list[Accusation], Meta(max_length=ACCUSATIONS_MAX)]
    #: The next three fields count a client's operations of the last minute: by outcome or kind, by namespace, and by
    #: latency. Each key of `latencies_us` is the upper limit of a histogram's bucket.
    counts: Annotated[dict[_Word, _Number], Meta(max_length=FIGURES_MAX)] = {}
    namespaces: Annotated[dict[_Word, _Number], Meta(max_length=FIGURES_MAX)] = {}
    latencies_us: Annotated[dict[_Number, _Number], Meta(max_length=FIGURES_MAX)] = {}
    #: The busiest and the slowest commands of a Redis gateway.
    commands: Annotated[dict[_Word, CommandFigures], Meta(max_length=FIGURES_MAX)] = {}

    def is_fresh(self, now_us: int) -> bool:
        """Return whether the testimony is from the last minute, so that its counts are shown."""
        return -MINUTE_US <= now_us - self.time_us < MINUTE_US

    def standing(self, now_us: int) -> list[Accusation]:
        """Return the accusations that have not ended. A date in the future does not prolong an accusation."""
        return [x for x in self.accusations if -MINUTE_US <= now_us - x.last_us < ACCUSATION_LIFE_US]


def sign_testimony(configuration: Configuration, testimony: Testimony, sign: Sign) -> bytes:
    """Return the signature (64 bytes) followed by `testimony`. The result is valid in every epoch of the cluster."""
    body = msgspec.msgpack.encode(testimony)
    return sign(_signed_string(configuration, body)) + body


def open_testimony(configuration: Configuration, signed: bytes, verify: Verify) -> Testimony:
    """Return the testimony in `signed`. Raises Malformed unless a node or a writer of `configuration` signed it."""
    if len(signed) > TESTIMONY_BYTES_MAX:
        raise Malformed(f"a testimony has at most {TESTIMONY_BYTES_MAX} bytes")
    signature = signed[:64]
    body = signed[64:]
    try:
        testimony = msgspec.msgpack.decode(body, type=Testimony)
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise Malformed(f"this is not a testimony: {error}") from None
    if not configuration.is_client(testimony.witness) or configuration.is_revoked(testimony.witness):
        raise Malformed("the key of the testimony is unknown or revoked")
    if testimony.process and configuration.node_by_key(testimony.witness) is not None:
        raise Malformed("a node has only one process")
    if not verify(testimony.witness, _signed_string(configuration, body), signature):
        raise Malformed("the testimony is not signed by its witness")
    return testimony


def _signed_string(configuration: Configuration, body: bytes) -> bytes:
    return b"".join((_TESTIMONY_TAG, configuration.cluster_id.encode(), b"\0", body))


class LieLog:
    """The lies that one process has caught. It keeps the latest `ACCUSATIONS_MAX` pairs of a node and an offence."""

    def __init__(self) -> None:
        #: (node, offence) -> the times and counts of its lies in the last minute.
        self._caught: dict[tuple[bytes, str], deque[tuple[int, int]]] = {}

    def note(self, node: bytes, offence: str, now_us: int, count: int = 1) -> bool:
        """Count lies of the node with the key `node`. Return whether the accusation is a new one."""
        times = self._caught.pop((node, offence), deque())
        is_new = not times or now_us - times[-1][0] >= ACCUSATION_LIFE_US
        times.append((now_us, count))
        while now_us - times[0][0] >= MINUTE_US:
            times.popleft()
        self._caught[node, offence] = times
        if len(self._caught) > ACCUSATIONS_MAX:
            del self._caught[next(iter(self._caught))]
        return is_new

    def accusations(self, now_us: int) -> list[Accusation]:
        """Return the accusations that have not ended."""
        return [
            Accusation(node, offence, times[-1][0], sum(count for at_us, count in times if now_us - at_us < MINUTE_US))
            for (node, offence), times in self._caught.items()
            if now_us - times[-1][0] < ACCUSATION_LIFE_US
        ]


class Board:
    """The latest testimony of each process, with its signed bytes, at most `count_max` of them."""

    def __init__(self, count_max: int) -> None:
        self._count_max = count_max
        self._latest: dict[tuple[bytes, int], tuple[Testimony, bytes]] = {}

    def add(self, testimony: Testimony, signed: bytes) -> None:
        """Keep a verified testimony, unless the board has a later one of the same process."""
        latest = self._latest
        place = (testimony.witness, testimony.process)
        if place in latest and latest[place][0].time_us >= testimony.time_us:
            return
        latest[place] = testimony, signed
        if len(latest) > self._count_max:
            # The key with the most processes loses one, so that no writer can push out the others' testimonies.
            [(witness, _)] = Counter(key for key, _ in latest).most_common(1)
            theirs = (x for x, _ in latest.values() if x.witness == witness)
            del latest[witness, min(theirs, key=lambda x: (bool(x.accusations), x.time_us)).process]

    def current(self, now_us: int) -> dict[bytes, Testimony]:
        """Drop the testimonies that say nothing about the present, and return the others by their signed bytes."""
        self._latest = {at: x for at, x in self._latest.items() if x[0].is_fresh(now_us) or x[0].standing(now_us)}
        return {signed: testimony for testimony, signed in self._latest.values()}


class Case(msgspec.Struct, frozen=True):
    """All accusations against the node with the name `node`."""

    node: str
    #: Whether one of the witnesses is certainly honest.
    is_accused: bool
    by_nodes: list[str]
    by_writers: list[str]
    #: If the node is accused, the next two fields leave out the claims of writers that are not trusted.
    offences: list[str]
    age_s: int
    #: The lies of the last minute, according to all witnesses.
    lies_count: int

    @property
    def summary(self) -> str:
        """Return who accuses the node of what, for people."""
        witnesses = [*self.by_nodes, *(f"writer {name}" for name in self.by_writers)]
        who = ", ".join(witnesses[:6]) + (f" and {len(witnesses) - 6} more" if len(witnesses) > 6 else "")
        what = ", and ".join(OFFENCES[x] for x in self.offences) or "lied"
        return f"{who} {'say' if witnesses[1:] else 'says'} that it {what}, last {self.age_s} s ago"


def has_correct_node(configuration: Configuration, nodes: Collection[int]) -> bool:
    """Return whether one of `nodes` has to be correct. That takes more than f nodes of one group."""
    return any(sum(x in nodes for x in group.members) > configuration.f for group in configuration.groups.values())


def cases_in(
    configuration: Configuration, testimonies: Iterable[Testimony], now_us: int, trusted: Collection[str] = ()
) -> list[Case]:
    """Return a case for each node that the verified `testimonies` name. Pass at most one for each process.

    A node is accused if more than f nodes of one group say that it lied. Any number of writers may lie, so a writer's
    word counts only if its name is in `trusted`.
    """
    claims: dict[bytes, list[tuple[Testimony, Accusation]]] = {}
    for testimony in testimonies:
        for accusation in testimony.standing(now_us):
            claims.setdefault(accusation.node, []).append((testimony, accusation))
    return [_case(configuration, x, claims[x.key], now_us, trusted) for x in configuration.nodes if x.key in claims]


def _case(
    configuration: Configuration,
    node: NodeInfo,
    claims: list[tuple[Testimony, Accusation]],
    now_us: int,
    trusted: Collection[str],
) -> Case:
    keys = {testimony.witness for testimony, _ in claims}
    nodes = [x for x in configuration.nodes if x.key in keys]
    writers = [x for x in configuration.writers if x.key in keys]
    believed = {x.key for x in writers if x.name in trusted}
    if has_correct_node(configuration, {x.index for x in nodes}):
        believed.update(x.key for x in nodes)
    shown = [accusation for testimony, accusation in claims if testimony.witness in (believed or keys)]
    return Case(
        node.name,
        is_accused=bool(believed),
        by_nodes=[x.name for x in nodes],
        by_writers=[x.name for x in writers],
        offences=[offence for offence in OFFENCES if any(x.offence == offence for x in shown)],
        age_s=max(0, now_us - max(x.last_us for x in shown)) // 1_000_000,
        lies_count=sum(accusation.count for testimony, accusation in claims if testimony.is_fresh(now_us)),
    )
