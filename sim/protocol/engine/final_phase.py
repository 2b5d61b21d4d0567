"""The end of a run, when all faults are over. All of its operations have to succeed.

First come single operations and a race, while Byzantine nodes go on lying. Then f nodes stop, and clients use each key
once more.
"""

from quorumcache.core.node.node import Node
from quorumcache.core.node.upkeep.exact.recovery import ExactRecovery
from quorumcache.core.types.base import field_slot, name_field
from quorumcache.core.types.siblings import SIBLINGS_OF_WRITER_MAX
from sim.base.record import OK
from sim.protocol.checkers.base import NO_ROOM
from sim.protocol.checkers.blocked import excuse_if_blocked
from sim.protocol.checkers.exact_repair import leftovers
from sim.protocol.checkers.liveness import Liveness
from sim.protocol.engine.cluster import Cluster
from sim.protocol.engine.listings import list_all
from sim.protocol.world.clients import ClientProcess
from sim.protocol.world.reformed import ReformedNode, can_reform, is_honest

_REGISTERS_MAX = 8
_PRIMARY_KEYS_MAX = 4
_TYPED_KEYS_MAX = 20
#: After Byzantine nodes have turned honest, repair may take this many times as long as nodes remember a deleted key.
_REPAIR_SPAN = 10
_FIRST_WRITES = {"counter": "add 2", "siblings": "blind"}


def play(cluster: Cluster) -> None:
    """Write and read every kind of key with several clients, and then let all clients write at the same time."""
    cluster.phase = "final"
    if cluster.epochs is not None:
        # Clients that were away learn the current epoch here. Otherwise their first write in mode primary could end
        # with an unknown outcome.
        cluster.wait_for_all([client.start("read", cluster.slots[0], phase="healing") for client in cluster.clients])
    able = _writers(cluster)
    _plain_keys(cluster, cluster.slots[:_REGISTERS_MAX], able)
    _plain_keys(cluster, cluster.primary_slots[:_PRIMARY_KEYS_MAX], able)
    list_all(cluster)
    near = _near_writers(cluster)
    for number in range(len(cluster.keys[:_TYPED_KEYS_MAX])):
        _key(cluster, number, near)
    # A write would repair a key. So after an outage, every second one stays as it is until nodes stop.
    exact_count = len(cluster.exact_slots[:_TYPED_KEYS_MAX]) if near else 0
    for number in range(0, exact_count, 2 if "outage" in cluster.plan.features else 1):
        _exact_key(cluster, number, near, ("set", "swap", "drop", "add"))
    if len(able) > 1 and not cluster.plan.promises_max:
        # All clients write to one slot at the same time, and every write has to succeed.
        cluster.phase = "race"
        _wait_for_room(cluster)
        cluster.wait_for_all([c.start("write", cluster.slots[0], phase="race") for c in able])
        for kind, base in cluster.keys[:_TYPED_KEYS_MAX]:
            _wait_for_room(cluster)
            what = {"counter": "add 1", "siblings": "blind"}.get(kind, "put ")
            texts = [f"{what}{i}" if what == "put " else what for i in range(len(near))]
            cluster.wait_for_all(
                [c.start_keyed(text, kind, base, phase="race") for c, text in zip(near, texts, strict=True)]
            )


def with_fewer_nodes(cluster: Cluster) -> None:
    """Stop f nodes, and then read and write every kind of key again.

    Nodes that lie count among the f, so these are the ones that stop. After an outage they turn honest instead, and any
    nodes may stop.
    """
    cluster.phase = "final"
    if "outage" in cluster.plan.features and can_reform(cluster.plan.features):
        _reform_liars(cluster)
    members = [cluster.node_at(info.index) for info in cluster.configuration.nodes]
    honest = [node for node in members if is_honest(node)]
    if cluster.config.beyond_f and len(members) - len(honest) > cluster.config.f:
        return  # Without all these liars no quorum is left, so each run would fail, whatever their lies are.
    count = max(0, cluster.config.f - len(members) + len(honest))
    stopped = cluster.world.random("fewer nodes").sample(honest, count)
    for node in (*stopped, *(node for node in cluster.nodes if not is_honest(node))):
        node.crash()
    near = _near_writers(cluster)
    if not near:
        return
    for number, slot in enumerate((*cluster.slots[:_REGISTERS_MAX], *cluster.primary_slots[:_PRIMARY_KEYS_MAX])):
        _wait_for_room(cluster)
        for turn, kind in enumerate(("write", "read")):
            cluster.wait_for_all([near[(number + turn) % len(near)].start(kind, slot, phase="final")])
    for number, (kind, base) in enumerate(cluster.keys[:_TYPED_KEYS_MAX]):
        _wait_for_room(cluster)
        for turn, what in enumerate((_FIRST_WRITES.get(kind, "put 1"), "read")):
            cluster.wait_for_all([near[(number + turn) % len(near)].start_keyed(what, kind, base, phase="final")])
    for number in range(len(cluster.exact_slots[:_TYPED_KEYS_MAX])):
        _exact_key(cluster, number, near, ("swap",))


def _reform_liars(cluster: Cluster) -> None:
    """Restart the Byzantine nodes as honest ones, and wait until no key needs repair."""
    plan = cluster.plan
    world = cluster.world
    liars = [node for node in cluster.nodes if node.is_byzantine]
    if not liars:
        return
    for liar in liars:
        # A clock that was an hour ahead has left floors of the future on the disk.
        cluster.nodes[liar.number] = ReformedNode(liar, plan.features, keeps_data="clock_step" not in plan.features)
    kept_us = 3 * plan.op_time_us + 4 * plan.max_skew_us
    for _ in range(_REPAIR_SPAN):
        world.run_until(world.now_us + kept_us)
        is_recovering = any(node.recovers() or node.recovers(ExactRecovery) for node in cluster.nodes)
        is_recovering |= any(_lacks_keys(cluster.nodes[liar.number].node) for liar in liars)
        if world.stopped or (not is_recovering and all(excuse for _, excuse in leftovers(cluster))):
            break
    for checker in cluster.checkers:
        if not world.stopped:
            checker.reformed()


def _lacks_keys(node: Node) -> bool:
    """Return whether a former liar still fetches keys that it threw away. Until then it counts among the f."""
    return bool(node.missed) or any(shard.stranded for shard in node.slots.shards)


def _writers(cluster: Cluster) -> list[ClientProcess]:
    """Return the clients that may still write."""
    barred = cluster.barred.union(cluster.revoked)
    return [c for c in cluster.clients if c.key.public not in barred]


def _near_writers(cluster: Cluster) -> list[ClientProcess]:
    """Leave out the distant client. A compare-and-set, or a write that ends a generation, takes it too long."""
    return [c for c in _writers(cluster) if c.number or "far" not in cluster.plan.features]


def _wait_for_room(cluster: Cluster) -> None:
    """Wait until small nodes can evict their entries. They may refuse a write while all of these are young."""
    if cluster.plan.entries_max:
        cluster.world.run_until(cluster.world.now_us + 3 * cluster.plan.max_skew_us)


def _exact_key(cluster: Cluster, number: int, able: list[ClientProcess], words: tuple[str, ...]) -> None:
    """Change an exact key in these ways. A client without competitors succeeds, whatever others left unfinished."""
    slot = cluster.exact_slots[number]
    _wait_for_room(cluster)
    first = able[(number + 1) % len(able)].start_exact("set", slot, phase="healing")
    cluster.wait_for_all([first])
    if first.outcome != OK:
        # Some nodes reap an expired or deleted entry earlier than others. Wait until all have reaped it.
        cluster.world.run_until(cluster.world.now_us + 4 * cluster.plan.op_time_us + 8 * cluster.plan.max_skew_us)
    if excuse := excuse_if_blocked(cluster, slot):
        cluster.leave_out(Liveness.name, excuse)
        return
    for turn, word in enumerate(words):
        client = able[(number + turn) % len(able)]
        cluster.wait_for_all([client.start_exact("read", slot, phase="final")])
        cluster.wait_for_all([client.start_exact(word, slot, phase="final")])


def _key(cluster: Cluster, number: int, able: list[ClientProcess]) -> None:
    """Write to a key, give it a new time to live, delete it, and write to it again. Read it after each step."""
    kind, base = cluster.keys[number]
    clients = cluster.clients
    count = len(cluster.clients)
    cluster.wait_for_all([clients[number % count].start_keyed("read", kind, base, phase="final")])
    first = _FIRST_WRITES.get(kind, "put 1")
    second = {"counter": "add -1", "siblings": "resolve"}.get(kind, "remove 1")
    held = (node.node.slots.keys.get(base) for node in cluster.nodes)
    is_full = kind == "siblings" and any(key and len(key.fields) >= SIBLINGS_OF_WRITER_MAX for key in held)
    removed = {"remove 1": field_slot(base, name_field(b"1")), "drop": base}
    began_us = cluster.now_us
    for turn, what in enumerate(("resolve" if is_full else first, second, "touch", "drop", first) if able else ()):
        _wait_for_room(cluster)
        writer = able[(number + turn) % len(able)]
        if what in removed and _was_shut_out(cluster, base, removed[what], began_us):
            cluster.leave_out(Liveness.name, NO_ROOM)  # A tombstone would free nothing, and be refused too (§7b).
            continue
        if what == "resolve":
            cluster.wait_for_all([writer.start_keyed("read", kind, base, phase="final")])
        cluster.wait_for_all([writer.start_keyed(what, kind, base, phase="final")])
        looks = ["read", "get 1" if kind in ("set", "map") else "read"]
        readers = [clients[(number + turn + step) % count] for step in (1, 2)]
        cluster.wait_for_all(
            [r.start_keyed(look, kind, base, phase="final") for r, look in zip(readers, looks, strict=True)]
        )


def _was_shut_out(cluster: Cluster, base: bytes, slot: bytes, since_us: int) -> bool:
    """Return whether nodes above their share have refused a write of the key, and no correct node has `slot`."""
    if not cluster.room.was_refused_above_share(base, since_us):
        return False
    return not any(slot in node.node.slots.current for node in cluster.nodes if is_honest(node) and node.serves(slot))


def _plain_keys(cluster: Cluster, slots: list[bytes], able: list[ClientProcess]) -> None:
    """Run the final phase for some keys: read each key, write it, and read it with other clients."""
    clients = cluster.clients
    for number, slot in enumerate(slots):
        _wait_for_room(cluster)
        waiting = [clients[number % len(clients)].start("read", slot, phase="final", full=True)]
        cluster.wait_for_all(waiting)
        for turn in range(2 if able else 0):
            waiting = [able[(number + turn) % len(able)].start("write", slot, phase="final")]
            cluster.wait_for_all(waiting)
            readers = sorted({(number + turn + step) % len(clients) for step in (1, 2)})
            cluster.wait_for_all([clients[reader].start("read", slot, phase="final") for reader in readers])
