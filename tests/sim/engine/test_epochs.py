"""The simulator changes epochs within the limits of the protocol, and runs stay repeatable."""

import pytest

from sim.protocol.engine.plan import plan_of
from sim.protocol.results import run
from sim.protocol.runner import Engine
from sim.protocol.settings import SimConfig

EPOCHS = SimConfig(also=("epochs",), operations=80)
EXACT = SimConfig(also=("epochs", "exact"), operations=160)


@pytest.fixture(scope="module")
def engines() -> list[Engine]:
    found = []
    for seed in range(1, 5):
        engine = Engine(EPOCHS, seed, plan_of(EPOCHS, seed))
        engine.run()
        found.append(engine)
    return found


def test_nothing_is_violated_and_epochs_do_begin(engines: list[Engine]) -> None:
    assert not [violation for engine in engines for violation in engine.record.violations]
    lengths = [len(engine.epochs.chain) for engine in engines if engine.epochs is not None]
    assert len(lengths) == len(engines)
    assert max(lengths) >= 3
    assert sum(lengths) > len(engines)


@pytest.mark.thorough
@pytest.mark.parametrize("seed", [0, 5, 6, 7])
def test_further_seeds_pass(seed: int) -> None:
    assert not run(EPOCHS, seed).violations


def test_at_most_f_nodes_of_an_epoch_lie(engines: list[Engine]) -> None:
    for engine in engines:
        assert engine.epochs is not None
        for configuration in engine.epochs.chain:
            assert len(configuration.nodes) >= 3 * configuration.f + 1
            addresses = [engine.directory.addresses[info.key] for info in configuration.nodes]
            assert sum(engine.nodes[address].is_byzantine for address in addresses) <= configuration.f


def test_checkers_find_joined_nodes_by_their_index(engines: list[Engine]) -> None:
    """Nodes join, and checkers find each node by its place in the current configuration."""
    joined = [node for engine in engines for node in engine.nodes if node.number >= 4 and node.membership is not None]
    assert joined
    assert any(node.index != node.number for node in joined)
    for engine in engines:
        for place, info in enumerate(engine.configuration.nodes):
            assert engine.node_at(place).key.public == info.key


@pytest.mark.thorough
def test_crypto_and_codec_change_nothing(engines: list[Engine]) -> None:
    """Runs with epochs are the same with real signatures, and if every message is encoded and decoded."""
    for engine in (engines[0], engines[-1]):
        assert run(EPOCHS.but(crypto="real", wire=True), engine.seed).digest == engine.digest


def test_seeds_leave_out_features_that_conflict_with_epochs() -> None:
    """Seeds leave out features that cannot be combined with epochs."""
    for seed in range(40):
        assert {"epochs", "exact"} <= set(plan_of(EXACT, seed).features)
        for config in (EPOCHS, SimConfig(also=("epochs", "types"))):
            features = plan_of(config, seed).features
            assert "epochs" in features
            assert not {"cold", "revoke"}.intersection(features)
        assert "epochs" not in plan_of(SimConfig(script="two_reports"), seed).features


@pytest.mark.thorough
def test_compare_and_set_works_while_nodes_join_and_leave() -> None:
    """§17, "Epochs": compare-and-set still succeeds after nodes were added and removed."""
    lengths, decided, changed = [], 0, 0
    for seed in range(2, 8):
        engine = Engine(EXACT, seed, plan_of(EXACT, seed))
        engine.run()
        assert not engine.record.violations
        assert engine.epochs is not None
        chain = engine.epochs.chain
        changed += len({configuration.nodes for configuration in chain}) > 1
        lengths.append(len(chain))
        begun_us = min((us for client in engine.clients for us in client.moved_us), default=1 << 62)
        ops = (op for op in engine.record.ops if op.type == "exact" and op.kind != "read" and op.start_us > begun_us)
        decided += sum(op.outcome == "ok" and op.detail != "unchanged" for op in ops)
    assert max(lengths) >= 3
    assert decided
    assert changed
