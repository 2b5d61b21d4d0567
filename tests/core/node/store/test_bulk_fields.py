"""§6: The fast path of commits gives fields the replies and the state that the rules give them one by one."""

import random
from collections import Counter
from types import SimpleNamespace

import pytest

from quorumcache.core import messages as m
from quorumcache.core.config import NamespaceInfo
from quorumcache.core.model import DELETE, SALT_BYTES
from quorumcache.core.node.handlers.fields import rules
from quorumcache.core.node.store.journal import Journal
from quorumcache.core.node.store.values import ValueStore
from quorumcache.core.types.base import field_slot
from quorumcache.core.types.counter import encode_totals
from tests.core.node.random_batches import state_of
from tests.core.node.wasteful_key import WastefulKey
from tests.support.batches import Draft
from tests.support.fields import base_slot, slot_at
from tests.support.steps import S

KINDS = ("set", "map", "counter")


def add_base(draft, draw, kind, generation, at_us):
    """Add an expiry, a deletion or a new beginning of the key."""
    expiry = {"metadata": generation, "expires_at_us": at_us + draw.choice([1, 1, 100]) * S}
    options = draw.choice([expiry, expiry, {"kind": DELETE}, {}]) if generation else {}
    draft.put(slot_bytes=base_slot(kind), value=b"", at_us=at_us, **options)


def add_field(draft, draw, kind, generation, at_us, number):
    if kind == "counter":
        slot = field_slot(base_slot(kind), draft.key.public + number.to_bytes(8))
        draft.put(slot_bytes=slot, value=b"", at_us=at_us, metadata=generation + encode_totals(at_us, 0))
        return
    put = {"value": bytes(draw.choice([0, 9, 900, 20_000]) if kind == "map" else 0)}
    options = draw.choice([put, put, put | {"expires_at_us": at_us + S}, {"value": b"", "kind": DELETE}])
    draft.put(slot_bytes=slot_at(kind, b"%d" % number), at_us=at_us, metadata=generation, **options)


def random_batch(draw, cluster):
    draft = Draft(cluster.configuration, nonce=draw.randrange(3))
    at_us = cluster.now_us
    for kind in draw.sample(KINDS, draw.randint(1, 3)):
        key = cluster.nodes[0].slots.keys.get(base_slot(kind))
        if key is None or key.is_deleted:
            add_base(draft, draw, kind, b"", at_us)
        elif draw.random() < 0.08:
            add_base(draft, draw, kind, key.generation, at_us)
        else:
            for number in draw.sample(range(10, 24), draw.randint(1, 4)):
                add_field(draft, draw, kind, key.generation, at_us, number)
        if draw.random() < 0.3:
            draft.put(f"beside the {kind}", at_us=at_us)
    return draft


def state_of_key(key):
    state = key.checkpoint_state
    return [
        [(slot, stored.digest) for slot, stored in key.fields.items()],
        (key.size, key.newest_us, key.barrier_us, key.removed_count, key.expiring_count, key.buckets().copy()),
        state and (dict(state.past), state.since_us, state.due_us, state.is_unsure),
    ]


def state_of_node(node):
    slots = node.slots
    return [
        state_of(SimpleNamespace(node=node)),
        {base: state_of_key(key) for base, key in slots.keys.items()},
        {base: tuple(counts) for base, counts in slots.promised_in_key.items()},
        (slots.memory.bytes_used, slots.memory.promises_bytes, slots.values and slots.values.merged_bytes),
        [pool.bytes_used for pool in slots.memory.pools],
        list(slots.tracked_keys),
    ]


def play(seed):
    """Return the first node's reply and state after each commit. Some commits and checkpoints come late."""
    draw = random.Random(seed)
    spaces = [NamespaceInfo(kind, kind, quota_bytes=draw.choice([0, 0, 0, 1 << 16])) for kind in KINDS]
    case = WastefulKey(draw.choice(["set", "counter"]), namespaces=(NamespaceInfo("test"), *spaces))
    cluster = case.cluster
    slots = cluster.nodes[0].slots
    slots.journal = Journal()
    if draw.random() < 0.5:
        slots.values = ValueStore(slots, 1 << 30, SALT_BYTES)

    held = []
    seen = []
    for _ in range(40):
        cluster.now_us += draw.choice([1, 1, 1000, S])
        if draw.random() < 0.1:
            held += filter(None, [case.propose(1, [0, 2])])
        else:
            draft = random_batch(draw, cluster)
            for node in range(3):
                cluster.answer(node, draft.prepare())
            held.append(draft.commit())
        while held and draw.random() < 0.6:
            commit = held.pop(draw.randrange(len(held)))
            replies = [cluster.answer(node, commit) for node in range(3)]
            seen.append((replies[0], state_of_node(cluster.nodes[0])))
            slots.journal.clear()
    return seen


@pytest.mark.thorough
def test_fields_on_the_fast_path_get_what_the_rules_give_them(monkeypatch):
    codes = Counter()
    for seed in range(40):
        quick = play(seed)
        with monkeypatch.context() as patch:
            patch.setattr(rules, "is_ordinary", lambda *_: False)
            careful = play(seed)
        differences = [number for number, pair in enumerate(zip(quick, careful, strict=True)) if pair[0] != pair[1]]
        assert not differences, f"seed {seed}"
        codes.update(code for reply, _ in quick for code in reply.codes)
    assert codes.keys() >= {m.OK, m.OTHER, m.VOID, m.REVOKED, m.NO_BASE, m.COMMIT_FULL}, "a rule was never met"


@pytest.mark.parametrize("kind", ["set", "counter"])
def test_ordinary_fields_take_the_fast_path(kind, monkeypatch):
    case = WastefulKey(kind)
    draft = Draft(case.cluster.configuration)
    for number in range(10, 30):
        add_field(draft, random.Random(number), kind, case.key(0).generation, case.cluster.now_us + 1000, number)
    case.cluster.answer(0, draft.prepare())
    monkeypatch.setattr(rules, "store", lambda *_: pytest.fail("a field was stored by itself"))
    assert list(case.cluster.answer(0, draft.commit()).codes) == [m.OK] * 20
