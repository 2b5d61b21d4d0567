"""Lists all keys at the end of a run, and checks the result (§5.8).

Each key that a read found has to be listed once. No key may be listed that nobody wrote. As the client library does,
this module reads each key that a listing returns as doubtful.
"""

from functools import partial
from typing import Final

from quorumcache.core import messages as m
from quorumcache.core.client.outcome import Failed, Listed, Outcome
from quorumcache.core.model import slot_of, slot_parts
from sim.base.record import OK
from sim.protocol.engine.cluster import Cluster
from sim.protocol.world.clients import ClientProcess

NAME: Final = "listing"
_NAMESPACE: Final = b"sim"
#: The key of the feature "leases". Its operations are not in the run's history.
LEASED_SLOT: Final = slot_of(_NAMESPACE, b"leased")
#: The same for the start of the keys of the feature "cancelled".
LEFT_PREFIX: Final = b"left "
#: Each attempt of a listing may take one part for each key, and so many more.
_SPARE_PARTS: Final = 200
_MOVES_MAX: Final = 3
#: How many keys each listing asks for at a time. High and low counts test different code. With a high count, the core
#: returns doubtful keys at once. With a low one, it first waits for the answers of all nodes.
_COUNTS: Final = (1, 2, 100, 100, 100, 100)


def list_all(cluster: Cluster) -> None:
    """List the keys of all registers several times, in small and in large parts."""
    for number, count in enumerate(_COUNTS):
        if not cluster.world.stopped:
            _list_once(cluster, cluster.clients[number % len(cluster.clients)], count)


def _is_of_load(slot: bytes) -> bool:
    return slot == LEASED_SLOT or slot_parts(slot)[1].startswith(LEFT_PREFIX)


def _list_once(cluster: Cluster, client: ClientProcess, count: int) -> None:
    """List the keys once. Fail the run if the result is wrong."""
    reads = [op for op in cluster.ops if op.phase == "final" and op.kind == "read"]
    found = {op.slot: op for op in reads if not op.type and not op.primary}
    wanted = {slot for slot, op in found.items() if op.outcome == OK and not op.expires_at_us}
    configuration = cluster.configuration
    listed: list[bytes] = []
    starts = [m.Position(shards[0]) for shards in configuration.shards_of_groups.values()]
    moves = 0
    parts_max = len(cluster.slots) + _SPARE_PARTS
    parts = 0
    while starts and not cluster.world.stopped:
        if parts == parts_max:
            cluster.fail(NAME, f"a listing of {len(cluster.slots)} keys did not end after {parts_max} parts")
            return
        parts += 1
        outcomes: list[Outcome] = []
        client.core.scan(_NAMESPACE, b"", starts[0], count, client.token(outcomes.append))
        cluster.wait_for(partial(bool, outcomes))
        outcome = outcomes[0] if outcomes else None
        if isinstance(outcome, Failed) and "list again" in outcome.detail and moves < _MOVES_MAX:
            # The client has moved to another epoch, so start again.
            moves += 1
            parts = 0
            listed.clear()
            starts = [m.Position(shards[0]) for shards in configuration.shards_of_groups.values()]
            continue
        if not isinstance(outcome, Listed):
            detail = outcome.detail if isinstance(outcome, Failed) else "it never ended"
            cluster.fail(NAME, f"a listing failed although all faults had ended: {detail}")
            return
        doubtful = [slot_of(_NAMESPACE, outcome.keys[place]) for place in outcome.doubtful]
        reads = [client.start("read", slot, phase="listing") for slot in doubtful if not _is_of_load(slot)]
        cluster.wait_for(lambda reads=reads: all(op.end_us is not None for op in reads))  # type: ignore[misc]
        gone = {op.slot for op in reads if op.outcome != OK}
        listed += [slot for slot in (slot_of(_NAMESPACE, key) for key in outcome.keys) if slot not in gone]
        if outcome.stop is None:
            del starts[0]
        else:
            starts[0] = outcome.stop
    if cluster.world.stopped:
        return
    if len(set(listed)) < len(listed):
        cluster.fail(NAME, f"keys were listed twice: {sorted(slot for slot in listed if listed.count(slot) > 1)}")
    elif strange := {slot for slot in listed if not _is_of_load(slot)} - set(cluster.slots):
        cluster.fail(NAME, f"keys were listed that nobody wrote: {sorted(strange)}")
    elif not cluster.plan.entries_max and (missing := wanted - set(listed)):
        cluster.fail(NAME, f"reads found these keys, but the listing lacks them: {sorted(missing)}")
