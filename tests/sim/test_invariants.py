"""A run fails at the rule that a node breaks, even if no client could notice yet."""

from collections.abc import Callable

import pytest

import sim
from quorumcache.core.node.store.exact.instances import Instances
from quorumcache.core.node.store.fields.key import Key
from quorumcache.core.node.store.floors import NodeFloors
from quorumcache.core.node.store.memory import Memory
from quorumcache.core.node.store.promises import Promises
from quorumcache.core.node.store.removal.reaper import Reaper
from quorumcache.core.node.store.slots import Slots


def nothing(*_: object) -> None:
    pass


@pytest.mark.parametrize(
    ("owner", "method", "slip", "features", "rule"),
    [
        (Slots, "raise_floor_of", nothing, ("evict",), "a floor covers each dropped entry"),
        (Reaper, "schedule", nothing, ("delete",), "will be reaped"),
        (NodeFloors, "raise_promises", nothing, ("evict",), "the floor of promises covers|stays refused"),
        (NodeFloors, "_note", nothing, ("evict",), "the disk has the floors"),
        (Memory, "release", nothing, (), "a batch counts|the bytes that it holds"),
        (Memory, "unpromised_all", nothing, (), "the bytes of its promises"),
        (Key, "_changed", nothing, ("types",), "a key's digest"),
        (Promises, "count_promised", nothing, ("types",), "the promises of its fields"),
        (Promises, "horizon_for", lambda *_: 0, (), "the horizon covers"),
        (Instances, "put", Instances.put_back, ("exact",), "the disk has the votes"),
    ],
)
def test_a_slip_in_the_store_names_its_rule(
    monkeypatch: pytest.MonkeyPatch,
    owner: type,
    method: str,
    slip: Callable[..., object],
    features: tuple[str, ...],
    rule: str,
) -> None:
    monkeypatch.setattr(owner, method, slip)
    runs = (sim.run(sim.SimConfig(features=features), seed) for seed in range(8))
    first = next(violation for run in runs for violation in run.violations)
    assert first.checker == "invariants"
    assert any(words in first.text for words in rule.split("|")), first.text
