"""An experiment with a `key_type` has only the faults that it names, and enough calls for its clients."""

import pytest

import sim

WORLD = {"round_trip_ms": 10, "jitter_ms": 0}


@pytest.mark.parametrize("seed", [1, 4])
def test_a_key_type_alone_brings_no_fault(seed):
    summary = sim.run(seed=seed, key_type="plain", clients=2, operations=60, **WORLD).summary()
    assert (summary["faults_done"], summary["ops"], summary["available"]) == (0, 60, 1)


@pytest.mark.parametrize("count", [5, 10])
def test_a_count_of_faults_brings_that_many(count):
    assert len(sim.run(key_type="plain", clients=2, operations=40, faults=count, **WORLD).plan.faults) == count


def test_32_writers_of_an_exact_key_wait_for_32_turns():
    """A turn takes three round trips. Between two of its writes, a client reads once on average."""
    summary = sim.run(key_type="exact", clients=32, keys=1, checkers=(), **WORLD).summary()
    assert summary["write_p50_ms"] == pytest.approx((32 * 3 - 1) * 10, rel=0.1)


def test_too_few_calls_for_the_clients_warn():
    with pytest.warns(sim.NoEffectWarning, match="operations=640"):
        assert sim.run(key_type="plain", clients=32, operations=200, **WORLD).summary()["ops"] == 200


@pytest.mark.parametrize("feature", ["exact", "primary"])
def test_a_feature_with_other_keys_warns(feature):
    with pytest.warns(sim.NoEffectWarning, match=f"'{feature}' has no effect"):
        sim.run(key_type="map", also=[feature], clients=1, operations=5, **WORLD)
