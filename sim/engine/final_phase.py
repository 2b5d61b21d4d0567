"""The end of a run, when all faults are over: single operations and then a race, all of which have to succeed."""

from __future__ import annotations

from sim.engine.cluster import Cluster
from sim.engine.listings import list_all
from sim.world.clients import ClientProcess
from sim.world.record import OK

_PRIMARY_KEYS_MAX = 4


def play(cluster: Cluster) -> None:
    """Write and read every kind of key with several clients, and then let all clients write at the same time."""
    cluster.phase = "final"
    if cluster.epochs is not None:
        # Clients that were away learn the current epoch here. Otherwise their first write in mode primary could end
        # with an unknown outcome.
        cluster.wait_for_all([client.start("read", cluster.slots[0], phase="healing") for client in cluster.clients])
    barred = cluster.barred.union(cluster.revoked)
    able = [c for c in cluster.clients if c.key is not None and c.key.public not in barred]
    for number, slot in enumerate(cluster.slots[:8]):
        _wait_for_room(cluster)
        reader = cluster.clients[number % len(cluster.clients)]
        cluster.wait_for_all([reader.start("read", slot, phase="final", full=True)])
        for turn in range(2 if able else 0):
            writer = able[(number + turn) % len(able)]
            cluster.wait_for_all([writer.start("write", slot, phase="final")])
            readers = {(number + turn + step) % len(cluster.clients) for step in (1, 2)}
            cluster.wait_for_all([cluster.clients[r].start("read", slot, phase="final") for r in sorted(readers)])
    _primary_keys(cluster, able)
    list_all(cluster)
    # A compare-and-set, or the first write after a deletion, takes too many round trips for the distant client.
    near = [c for c in able if c.number or "far" not in cluster.plan.features]
    for number in range(len(cluster.keys)):
        _key(cluster, number, near)
    if near and not cluster.plan.entries_max and not cluster.plan.promises_max:
        for number in range(len(cluster.exact_slots)):
            _exact_key(cluster, number, near)
    if len(able) > 1 and not cluster.plan.promises_max:
        # All clients write to one slot at the same time, and every write has to succeed.
        cluster.phase = "race"
        _wait_for_room(cluster)
        cluster.wait_for_all([c.start("write", cluster.slots[0], phase="race") for c in able])
        for kind, base in cluster.keys:
            _wait_for_room(cluster)
            what = {"counter": "add 1", "siblings": "blind"}.get(kind, "put ")
            texts = [f"{what}{i}" if what == "put " else what for i in range(len(near))]
            cluster.wait_for_all(
                [c.start_keyed(text, kind, base, phase="race") for c, text in zip(near, texts, strict=True)]
            )
    if near and "outage" in cluster.plan.features:
        _with_fewer_nodes(cluster, near)


def _wait_for_room(cluster: Cluster) -> None:
    """Wait until small nodes can evict their entries. They may refuse a write while all of these are young."""
    if cluster.plan.entries_max:
        cluster.world.run_until(cluster.world.now_us + 3 * cluster.plan.max_skew_us)


def _exact_key(cluster: Cluster, number: int, able: list[ClientProcess]) -> None:
    """Change an exact key in every way. A client without competitors succeeds, whatever others left unfinished."""
    slot = cluster.exact_slots[number]
    first = able[(number + 1) % len(able)].start_exact("set", slot, phase="healing")
    cluster.wait_for_all([first])
    if first.outcome != OK:
        # Some nodes reap an expired or deleted entry earlier than others. Wait until all have reaped it.
        cluster.world.run_until(cluster.world.now_us + 4 * cluster.plan.op_time_us + 8 * cluster.plan.max_skew_us)
    if cluster.is_blocked(slot):
        return
    for turn, word in enumerate(("set", "swap", "drop", "add")):
        client = able[(number + turn) % len(able)]
        cluster.wait_for_all([client.start_exact("read", slot, phase="final")])
        cluster.wait_for_all([client.start_exact(word, slot, phase="final")])


def _with_fewer_nodes(cluster: Cluster, able: list[ClientProcess]) -> None:
    """Stop as many nodes as may still fail, and write each exact key again."""
    plan = cluster.plan
    if plan.byzantine or plan.entries_max or plan.promises_max or not cluster.keeps_state:
        return
    cluster.phase = "final"
    for node in cluster.world.random("fewer nodes").sample(cluster.nodes, cluster.config.f):
        node.crash()
    for number, slot in enumerate(cluster.exact_slots):
        cluster.wait_for_all([able[number % len(able)].start_exact("set", slot, phase="final")])


def _key(cluster: Cluster, number: int, able: list[ClientProcess]) -> None:
    """Write to a key, give it a new time to live, delete it, and write to it again. Read it after each step."""
    kind, base = cluster.keys[number]
    clients, count = cluster.clients, len(cluster.clients)
    cluster.wait_for_all([clients[number % count].start_keyed("read", kind, base, phase="final")])
    first = {"counter": "add 2", "siblings": "blind"}.get(kind, "put 1")
    second = {"counter": "add -1", "siblings": "resolve"}.get(kind, "remove 1")
    for turn, what in enumerate((first, second, "touch", "drop", first) if able else ()):
        _wait_for_room(cluster)
        writer = able[(number + turn) % len(able)]
        if what == "resolve":
            cluster.wait_for_all([writer.start_keyed("read", kind, base, phase="final")])
        cluster.wait_for_all([writer.start_keyed(what, kind, base, phase="final")])
        looks = ["read", "get 1" if kind in ("set", "map") else "read"]
        readers = [clients[(number + turn + step) % count] for step in (1, 2)]
        cluster.wait_for_all(
            [r.start_keyed(look, kind, base, phase="final") for r, look in zip(readers, looks, strict=True)]
        )


def _primary_keys(cluster: Cluster, able: list[ClientProcess]) -> None:
    """Run the final phase for some keys: read each key, write it, and read it with other clients."""
    clients = cluster.clients
    for number, slot in enumerate(cluster.primary_slots[:_PRIMARY_KEYS_MAX]):
        _wait_for_room(cluster)
        waiting = [clients[number % len(clients)].start("read", slot, phase="final", full=True)]
        cluster.wait_for_all(waiting)
        for turn in range(2 if able else 0):
            waiting = [able[(number + turn) % len(able)].start("write", slot, phase="final")]
            cluster.wait_for_all(waiting)
            readers = sorted({(number + turn + step) % len(clients) for step in (1, 2)})
            cluster.wait_for_all([clients[reader].start("read", slot, phase="final") for reader in readers])
