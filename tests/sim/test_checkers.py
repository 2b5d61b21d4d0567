"""Each checker accepts a correct history and rejects one that violates its property."""

import re
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from quorumcache.core import messages as m
from quorumcache.core.config import amend
from quorumcache.core.model import encode_header, slot_of, stamp_of
from quorumcache.core.proofs.evidence import Equivocation, SignedHeader
from quorumcache.core.types.base import field_slot, generation_of
from sim.base.crypto import Suite
from sim.base.record import FAILED, MISS, OK, PENDING, UNKNOWN, Op
from sim.protocol.checkers import ALL
from sim.protocol.checkers.confirmed import Confirmed
from sim.protocol.checkers.convergence import Convergence
from sim.protocol.checkers.durability import Durability
from sim.protocol.checkers.evidence import NoFalseAccusation
from sim.protocol.checkers.field_convergence import ConvergedKeys
from sim.protocol.checkers.floors import Floors
from sim.protocol.checkers.freshness import Freshness
from sim.protocol.checkers.integrity import Integrity
from sim.protocol.checkers.liveness import Liveness
from sim.protocol.checkers.revocation import Revocation
from sim.protocol.checkers.stamps import OneValuePerStamp
from sim.protocol.engine.plan import plan_of
from sim.protocol.runner import Engine
from sim.protocol.settings import SimConfig
from tests.sim.sim_views import ALICE, EVE, SLOT, View, judge


def test_freshness() -> None:
    view = View()
    view.op("write", 0, 10, b"old", time=1)
    view.op("write", 20, 30, b"new", time=2)
    view.op("read", 25, 40, b"old", time=1)  # started before the newer write was complete
    view.op("read", 50, 60, b"new", time=2)
    view.op("read", 50, 60, outcome=MISS)
    assert not judge(Freshness, view)
    view.op("read", 70, 80, b"old", time=1)
    assert "returned an entry older" in judge(Freshness, view)[0]


def test_freshness_of_writes() -> None:
    view = View()
    view.op("write", 0, 10, b"a", time=5)
    view.op("write", 20, 30, b"b", time=4, overtaken=True)  # overtaken, so its stamp may be low
    assert not judge(Freshness, view)
    view.op("write", 40, 50, b"c", time=4)
    assert "took a stamp" in judge(Freshness, view)[0]


def test_integrity() -> None:
    view = View()
    view.op("write", 0, 10, b"a", time=1)
    view.op("read", 20, 30, b"a", time=1)
    view.op("write", 0, 10, b"b", outcome=FAILED)
    assert not judge(Integrity, view)


@pytest.mark.parametrize(
    ("change", "says"),
    [
        ({"value": b"never"}, "never wrote"),
        ({"value": b"b"}, "failed for certain"),
        ({"value": b"a", "writer": EVE}, "another writer's name"),
        ({"value": b"a", "time": 9}, "another stamp"),
        ({"value": b"x", "writer": EVE}, "never signed"),
        ({"value": b"a", "time": 1, "expires_at_us": 1, "start": 10**7}, "expired"),
    ],
)
def test_integrity_rejects(change: dict[str, Any], says: str) -> None:
    view = View()
    view.op("write", 0, 10, b"a", time=1)
    view.op("write", 0, 10, b"b", outcome=FAILED)
    start = change.pop("start", 20)
    view.op("read", start, start + 10, change.pop("value"), **change)
    assert says in judge(Integrity, view)[0]


def test_integrity_rejects_a_write_that_fails_after_its_value_was_read() -> None:
    view = View()
    view.op("write", 0, 50, b"a", outcome=PENDING)
    view.op("read", 20, 30, b"a", time=1)
    checker = Integrity(view)  # type: ignore[arg-type]
    write, read = view.ops
    checker.started(write)
    checker.ended(read)
    assert not view.violations
    write.outcome = FAILED
    checker.ended(write)
    assert "failed for certain" in view.violations[0]


def test_one_value_per_stamp() -> None:
    view = View()
    view.op("read", 0, 10, b"a", time=1)
    view.op("read", 0, 10, b"a", time=1)
    view.op("read", 0, 10, b"b", time=2)
    assert not judge(OneValuePerStamp, view)
    view.op("read", 0, 10, b"b", time=1)
    assert "another value" in judge(OneValuePerStamp, view)[0]


def test_one_value_per_stamp_of_certificates() -> None:
    view = View()
    checker = OneValuePerStamp(view)  # type: ignore[arg-type]
    first, second = (encode_header(SLOT, stamp_of(1, ALICE, 1), 0, bytes([i]) * 32, 1, 0) for i in (1, 2))
    other = encode_header(SLOT, stamp_of(1, ALICE, 2), 0, bytes(32), 1, 0)
    for header in (first, first, other):
        checker.see(header)
    assert not view.violations
    checker.see(second)
    assert "two headers are certified" in view.violations[0]


def test_revocation() -> None:
    view = View()
    view.revoked[ALICE] = 100
    view.op("read", 99, 200, b"a", time=1)
    assert not judge(Revocation, view)
    view.op("read", 101, 200, b"a", time=1)
    assert "was revoked" in judge(Revocation, view)[0]


def test_revocation_rejects_a_node_that_keeps_what_is_revoked() -> None:
    engine, op = finished_run()
    checker = Revocation(engine)
    checker.finished()
    writer = op.writer
    engine.revoked[writer] = 1 << 62
    checker.finished()
    assert not engine.record.violations  # the epoch is published, but no node uses it yet
    name = next(info.name for info in engine.configuration.writers if info.key == writer)
    engine.nodes[2].node.configuration = amend.revoke_writer(engine.configuration, name)
    checker.finished()
    assert "node 2 holds an entry" in engine.record.violations[0].text


def test_liveness() -> None:
    view = View()
    view.op("read", 0, 500_000, outcome=FAILED)
    view.op("write", 0, 900_000, b"a")
    view.op("write", 0, None, b"b", PENDING, detail="its client crashed")
    view.op("read", 0, 10, b"a", phase="final")
    assert not judge(Liveness, view)


@pytest.mark.parametrize(
    ("kind", "end", "outcome", "phase"),
    [
        ("read", 510_000, OK, "faults"),
        ("write", 1_100_000, OK, "faults"),
        ("write", 10, FAILED, "final"),
        ("write", 10, UNKNOWN, "race"),
        ("read", None, PENDING, "faults"),
    ],
)
def test_liveness_rejects(kind: str, end: int | None, outcome: str, phase: str) -> None:
    view = View()
    view.op(kind, 0, end, outcome=outcome, phase=phase)
    assert judge(Liveness, view)


def test_convergence() -> None:
    view = View()
    view.op("write", 0, 10, b"a", time=1, phase="final")
    view.op("read", 20, 30, b"a", time=1, phase="final")
    assert not judge(Convergence, view)
    view.op("read", 40, 50, outcome=MISS, phase="final")
    assert "did not return what was written last" in judge(Convergence, view)[0]


def finished_run() -> tuple[Engine, Op]:
    """Return the engine of a simulated run in which one write has succeeded, and that write."""
    config = SimConfig(liars=0, byzantine_writers=0, features=(), operations=1, faults=0, keys=1)
    engine = Engine(config, 1, plan_of(config, 1))
    op = engine.clients[0].start("write", engine.slots[0], phase="final")
    engine.world.run_until(engine.now_us + 100_000)
    assert op.outcome == OK
    return engine, op


def test_durability() -> None:
    engine, op = finished_run()
    checker = Durability(engine)
    checker.ended(op)
    for node in engine.nodes[:2]:
        # This eviction is no violation: `drop` raises the floor, so the node admits that it may have had the entry.
        node.node.slots.drop(op.slot)
    checker.finished()
    assert not engine.record.violations
    engine.nodes[2].node.slots.drop(op.slot)
    for node in engine.nodes[:3]:
        shard = node.node.slots.shard(op.slot)
        shard.plain_floor_us, shard.namespace_floors = 0, {}
    checker.finished()
    assert "only nodes [3] still vouch" in engine.record.violations[0].text


def test_no_false_accusation() -> None:
    engine, _ = finished_run()
    checker = NoFalseAccusation(engine)
    checker.finished()
    assert not engine.record.violations
    headers = [encode_header(SLOT, stamp_of(1, ALICE, 1), 0, bytes([i]) * 32, 1, 0) for i in (1, 2)]
    parts = [SignedHeader(header, bytes(16), 1, 0, b"", bytes(64)) for header in headers]
    engine.nodes[0].node.evidence.append(Equivocation(engine.configuration.digest, *parts))
    checker.finished()
    assert "proves nothing" in engine.record.violations[0].text


def test_no_false_accusation_rejects_a_proof_against_a_correct_writer() -> None:
    from sim.protocol.adversary.shared_knowledge import Proposal, header_for

    engine, _ = finished_run()
    key = Suite("fake").key("writer 0")
    key = engine.clients[0].key or key
    proposals = []
    for salt in (b"1", b"2"):
        salted = salt * 16
        header = header_for(engine.slots[0], 5, key.public, 1, 0, salted)
        proposals.append(Proposal(engine.configuration, key, [header], [salted]))
    parts = [SignedHeader(p.headers[0], p.group.id, 1, 0, b"", p.signature) for p in proposals]
    engine.nodes[0].node.evidence.append(Equivocation(engine.configuration.digest, *parts))
    checker = NoFalseAccusation(engine)
    checker.finished()
    assert "against the correct writer" in engine.record.violations[0].text
    engine.record.violations.clear()
    engine.evil_writers.add(key.public)
    checker.finished()
    assert not engine.record.violations


def test_every_request_has_a_reply_in_the_record() -> None:
    from sim.base.record import KIND_OF

    assert {*m.TABLE, *m.TABLE.values(), m.Reject} == set(KIND_OF)


# --- floors ---


def floored(floor_us: int, *, restarts: int = 0, evicted: int = 0, recovering: bool = False) -> SimpleNamespace:
    shard = SimpleNamespace(floor_us=floor_us, recovering=recovering)
    slots = SimpleNamespace(
        shard=lambda slot: shard,
        shards=[shard],
        evictor=SimpleNamespace(evicted_count=evicted),
        reaper=SimpleNamespace(reaped_count=0),
        instances=SimpleNamespace(prefixes=()),
    )
    return SimpleNamespace(number=0, is_byzantine=False, down=False, life=restarts, node=SimpleNamespace(slots=slots))


@pytest.mark.parametrize(
    ("node", "is_fine"),
    [
        (floored(10**9 - 2 * 50_000 + 24_999), True),
        (floored(10**9 - 2 * 50_000 + 25_000), False),
        (floored(10**9 + 2 * 50_000, restarts=1), True),
        (floored(10**9 + 3 * 50_000, restarts=1), False),
        (floored(0, recovering=True), True),
        (floored(0, recovering=True, evicted=1), False),
        (floored(0, evicted=1), True),
    ],
)
def test_floors_stay_below_young_entries_except_after_a_start(node: SimpleNamespace, is_fine: bool) -> None:
    """§7: a node drops only entries older than 2 max_skew, and none while it recovers."""
    view = View()
    view.nodes = [node]
    Floors(view).ended(view.op("read", 0, 1))  # type: ignore[arg-type]
    assert bool(view.violations) != is_fine


def test_a_new_epoch_may_evict_young_entries() -> None:
    """A new epoch drops a revoked writer's entries at any age. That excuses no floor of a later time."""
    view = View()
    view.revoked = {ALICE: 1}
    checker = Floors(view)  # type: ignore[arg-type]
    for violations in (0, 1):
        view.nodes = [floored(view.now_us, restarts=1)]
        checker.ended(view.op("read", 0, 1))
        assert len(view.violations) == violations
        view.now_us += 10**6


def test_a_field_is_taken_by_a_quorum() -> None:
    """§6: q nodes must answer OK to a field's commit. The checker assumes that all Byzantine nodes did."""
    base = slot_of(b"map", b"k")
    header = encode_header(field_slot(base, b"=x"), stamp_of(5, ALICE, 1), 0, bytes(32), 0, 0, stamp_of(4, ALICE, 1))
    request = m.Commit(1, b"", [m.Bundle(None, b"", [m.Item(0, header, b"")])])  # type: ignore[arg-type]
    for liars, takers, holds in ((0, 3, True), (0, 2, False), (1, 2, True), (1, 1, False)):
        view = View()
        view.nodes = [SimpleNamespace(number=i, is_byzantine=i < liars) for i in range(4)]
        view.authentic = {header: []}  # type: ignore[attr-defined]
        op = view.op("write", 0, 10, type="map", slot=field_slot(base, b"=x"), base=base, fields=[(header, b"")])
        checker = Confirmed(view)  # type: ignore[arg-type]
        for i, node in enumerate(view.nodes[liars:]):
            code = m.OK if i < takers else m.EVICTED
            checker.committed(node, request, m.CommitReply(1, 0, bytes((code,)), []))
        checker.ended(op)
        assert bool(view.violations) != holds, (liars, takers)


# --- convergence of keys ---

GENERATION = stamp_of(1_000, ALICE, 1)
KEY = slot_of(b"siblings", b"k")


def base_of(writer: bytes, time_us: int, expires_us: int, *, goes_on: bytes = GENERATION) -> bytes:
    return encode_header(KEY, stamp_of(time_us, writer, 1), 0, bytes(32), 0, expires_us, goes_on)


def keyed_view(bases: list[bytes], liars: int = 1) -> View:
    """Return a view of four nodes that hold a key with these bases. The last `liars` nodes are Byzantine."""
    view = View()
    view.nodes = [
        SimpleNamespace(
            number=i,
            is_byzantine=i >= 4 - liars,
            down=False,
            stored_keys=SimpleNamespace(times={}),
            node=SimpleNamespace(
                slots=SimpleNamespace(
                    keys={
                        KEY: SimpleNamespace(
                            generation=generation_of(raw), base=SimpleNamespace(header=raw), is_deleted=False
                        )
                    },
                    shard=lambda slot: SimpleNamespace(floor_us=0),
                )
            ),
        )
        for i, raw in enumerate(bases)
    ]
    view.evil_headers = {raw for raw in bases if raw[11:43] == EVE}
    return view


def judge_miss(view: View, full: dict[int, bytes] | None = None, *, late: bool = False) -> bool:
    """Return whether the checker rejects a miss after the key was written.

    `full` maps a node without room to the key that it refused.
    """
    checker = ConvergedKeys(view)  # type: ignore[arg-type]
    place = {"type": "siblings", "slot": KEY, "base": KEY, "phase": "final"}
    checker.ended(view.op("write", 0, 10, generation=GENERATION, **place))
    view.now_us = 30 if late else 15
    for node, base in (full or {}).items():
        header = encode_header(field_slot(base, b"x" * 40), stamp_of(5, EVE, 1), 0, bytes(32), 0, 0, GENERATION)
        request = m.Commit(1, b"", [m.Bundle(None, b"", [m.Item(0, header, b"")])])  # type: ignore[arg-type]
        reply = m.CommitReply(1, 0, bytes((m.COMMIT_FULL,)), [])
        checker.committed(view.nodes[node], request, reply)
    view.now_us = 10**9
    checker.ended(view.op("read", 20, 40, outcome=MISS, **place))
    return bool(view.violations)


OTHER_KEY = slot_of(b"siblings", b"other")
PLAIN = base_of(ALICE, 2_000, 0)


@pytest.mark.parametrize(
    ("full", "liars", "late", "fails"),
    [
        ({}, 1, True, True),
        ({0: KEY}, 1, True, False),
        ({0: KEY}, 0, True, True),  # The other three nodes are a quorum.
        ({0: KEY, 1: KEY}, 0, True, False),
        ({0: OTHER_KEY, 1: OTHER_KEY}, 1, True, True),
        ({0: KEY, 1: KEY}, 1, False, True),  # A refusal before the read began does not excuse the miss.
    ],
)
def test_a_key_may_be_missed_if_too_many_nodes_are_full(
    full: dict[int, bytes], liars: int, late: bool, fails: bool
) -> None:
    assert judge_miss(keyed_view([PLAIN] * 4, liars), full, late=late) == fails


SOON, LATER = 10**9, 10**9 + 60_000  # The view's time is 10**9, and clocks may be 50,000 us ahead.


@pytest.mark.parametrize(
    ("bases", "fails"),
    [
        ([base_of(EVE, 3_000, SOON)] * 4, False),
        ([base_of(EVE, 3_000, LATER)] * 4, True),
        ([base_of(ALICE, 3_000, SOON)] * 4, True),
        # Another writer has changed the time to live since.
        ([base_of(EVE, 3_000, SOON), PLAIN, base_of(ALICE, 4_000, 0), PLAIN], True),
        # The time to live belongs to an earlier generation.
        ([base_of(EVE, 3_000, SOON, goes_on=stamp_of(500, ALICE, 1))] * 4, True),
    ],
)
def test_a_miss_is_allowed_if_a_byzantine_writer_let_the_key_expire(bases: list[bytes], fails: bool) -> None:
    assert judge_miss(keyed_view(bases)) == fails


def test_a_miss_is_allowed_after_all_nodes_reaped_the_key() -> None:
    """A miss is allowed if a Byzantine writer's time to live has passed and all nodes have dropped the key."""
    for writer, fails in ((EVE, False), (ALICE, True)):
        view = keyed_view([base_of(writer, 3_000, SOON)] * 4, liars=0)
        place = {"type": "siblings", "slot": KEY, "base": KEY, "phase": "final"}
        checker = ConvergedKeys(view)  # type: ignore[arg-type]
        checker.ended(view.op("write", 0, 10, generation=GENERATION, **place))
        for node in view.nodes:
            node.node.slots.keys.clear()
        checker.ended(view.op("read", 20, 40, outcome=MISS, **place))
        assert bool(view.violations) == fails


def test_each_verdict_of_a_load_names_a_checker() -> None:
    """`Cluster.fail` drops the verdict of a checker that does not judge the run, and so that of a misspelt one."""
    sources = "".join(path.read_text() for path in (Path(__file__).parents[2] / "sim").rglob("*.py"))
    named = set(re.findall(r'cluster\.(?:fail|leave_out)\(\s*"([^"]+)"', sources))
    assert "liveness" in named
    assert named <= {checker.name for checker in ALL}
