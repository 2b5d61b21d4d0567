"""Workloads as timed calls. The simulator and `LocalCluster.play` take the same ones."""

import random
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any, Final, Literal, NamedTuple, get_args

from quorumcache.core.model import KEY_BYTES_MAX, VALUE_BYTES_MAX
from quorumcache.errors import Misuse

WORKLOAD_CALLS_MAX: Final = 1_000_000
#: The sum of the values that its calls may write and read. A run keeps them all, and the nodes have room for them.
WORKLOAD_BYTES_MAX: Final = 128 << 20
#: A workload or timeline lasts at most this long.
STORY_S_MAX: Final = 86_400
CallKind = Literal["read", "write", "delete", "fetch"]
_CALL_KINDS: Final = get_args(CallKind)


class WorkloadTooLong(Misuse):
    """A workload has too many calls, or lasts too long."""


class Call(NamedTuple):
    """One call of a client, `at_s` seconds after the start. It starts even if earlier calls are still open.

    A "fetch" reads the key, and writes it after a miss. Each write stores a value that no other write has.
    """

    at_s: float
    kind: CallKind
    key: str
    #: The client's number. With None, the clients take turns.
    client: int | None = None
    #: The time to live of a written value, or 0 for none.
    ttl_s: float = 0
    #: The bytes of a written value, up to 1 MiB. A value has at least the few bytes that make it unique.
    size: int = 0


#: Takes random numbers that follow from the seed, and returns calls in the order of time.
Workload = Callable[[random.Random], Iterable[Call]]


def steady(
    draw: random.Random, *, seconds: float = 10, rate: float = 50, keys: int = 8, reads: float = 0.5, size: int = 0
) -> Iterator[Call]:
    """Yield `rate` calls a second at random times, on `keys` equally popular keys. `reads` is the share of reads.

    `size` is the bytes of each written value.
    """
    if not (rate > 0 and keys >= 1):
        raise Misuse(f"steady needs a rate above 0 and at least one key, not {rate} and {keys}")
    at_s = 0.0
    while (at_s := at_s + draw.expovariate(rate)) < seconds:
        yield Call(at_s, "read" if draw.random() < reads else "write", f"key {draw.randrange(keys)}", size=size)


def calls_of(workload: Workload | None, seed: int, clients: int, end_s: float | None) -> list[Call]:
    """Return the calls that start before `end_s`, each with its client. None stands for `steady`. Raises Misuse."""
    made = (workload or partial(steady, seconds=end_s or 0))(random.Random(f"{seed} workload"))
    if not isinstance(made, Iterable):
        raise Misuse(f"a workload has to return or yield calls, but this one returned {made!r:.80}")
    calls: list[Call] = []
    #: By key: the size of its largest value so far.
    sizes: dict[str, int] = {}
    total_bytes = 0
    for number, call in enumerate(made):
        if isinstance(call, Call):
            call = Call._make(map(plain_number, call))
        if problem := _problem_with(call, calls[-1].at_s if calls else 0, clients):
            is_late = isinstance(at_s := getattr(call, "at_s", None), int | float) and at_s > STORY_S_MAX
            raise (WorkloadTooLong if is_late else Misuse)(f"call {number} of the workload, {call!r:.120}: {problem}")
        if end_s is not None and call.at_s >= end_s:
            break
        if number == WORKLOAD_CALLS_MAX:
            raise WorkloadTooLong(f"the workload has more than {WORKLOAD_CALLS_MAX:,} calls: let it end earlier")
        if call.size and call.kind in ("write", "fetch"):
            sizes[call.key] = max(call.size, sizes.get(call.key, 0))
        total_bytes += {"write": call.size, "delete": 0}.get(call.kind, sizes.get(call.key, 0))
        if total_bytes > WORKLOAD_BYTES_MAX:
            most = f"{WORKLOAD_BYTES_MAX >> 20} MiB"
            raise Misuse(f"the workload writes and reads more than {most}: give it fewer calls, or a lower `size`")
        calls.append(call if call.client is not None else call._replace(client=number % clients))
    return calls


def plain_number(value: Any) -> Any:
    """Return a number of NumPy as one of Python. Other values stay as they are."""
    return value.item() if getattr(value, "shape", None) == () else value


def _problem_with(call: object, previous_s: float, clients: int) -> str:
    """Return why `call` is invalid, or an empty string."""
    if not isinstance(call, Call):
        return "this is not a Call"
    if not all(_is_time(each) for each in (call.at_s, call.ttl_s)):
        return f"at_s and ttl_s must be numbers from 0 to {STORY_S_MAX:,}"
    if call.at_s < previous_s:
        return f"calls must come in the order of time, but the previous one starts at {previous_s} s"
    if call.kind not in _CALL_KINDS:
        return f"the kind must be one of {', '.join(_CALL_KINDS)}"
    if not _is_key(call.key):
        return f"the key must be a string of 1 to {KEY_BYTES_MAX:,} bytes"
    if call.client is not None and not (type(call.client) is int and 0 <= call.client < clients):
        return f"the client must be an int from 0 to {clients - 1}"
    if not (type(call.size) is int and 0 <= call.size <= VALUE_BYTES_MAX):
        return f"the size must be an int from 0 to {VALUE_BYTES_MAX:,}"
    return ""


def _is_time(seconds: object) -> bool:
    return isinstance(seconds, int | float) and 0 <= seconds <= STORY_S_MAX


def _is_key(key: object) -> bool:
    return isinstance(key, str) and 0 < len(key.encode()) <= KEY_BYTES_MAX
