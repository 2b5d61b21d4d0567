"""Both engines report what the caller of a map or set waits, with the looks at the key's exact slot."""

import asyncio
from contextlib import suppress

import pytest

import sim
from quorumcache import OutcomeUnknown, Unavailable

#: The key is missing, then new, then young, and at last old.
CALLS = [(1, "read"), (2, "write"), (2.07, "read"), (3, "write"), (4, "read")]
WORLD = {"faults": 0, "round_trip_ms": 10, "jitter_ms": 0}


def workload(draw):
    return [sim.Call(at_s, kind, "key", 0) for at_s, kind in CALLS]


def latencies_ms(run):
    return list(run.ops.query("phase == 'faults'")["latency_ms"])


@pytest.mark.parametrize(("key_type", "share_maps"), [("map", True), ("set", True), ("map", False)])
def test_both_engines_report_what_the_caller_waits(key_type, share_maps):
    async def program(cluster):
        cache = await cluster.client()
        fields, members = cache.map_("key"), cache.set_("key")
        calls = {
            "map": {"read": fields.items, "write": lambda: fields.set("name", b"value")},
            "set": {"read": members.members, "write": lambda: members.add("name")},
        }
        loop = asyncio.get_running_loop()
        waits_ms = []
        for at_s, kind in CALLS:
            await asyncio.sleep(at_s - loop.time())
            await calls[key_type][kind]()
            waits_ms.append(1000 * (loop.time() - at_s))
        return waits_ms

    real = sim.run(program=program, share_maps=share_maps, **WORLD)
    core = sim.run(workload=workload, clients=1, key_type=key_type, share_maps=share_maps, **WORLD)
    assert real.value[-2:] == pytest.approx([40 if share_maps else 20, 10], abs=1)
    assert latencies_ms(real) == pytest.approx(real.value, abs=1)
    assert latencies_ms(core) == pytest.approx(real.value, abs=1)


def test_a_write_fails_with_either_of_its_looks():
    async def program(cluster):
        fields = (await cluster.client()).map_("key")
        for at_s in (2, 3, 9):
            await asyncio.sleep(at_s - asyncio.get_running_loop().time())
            with suppress(OutcomeUnknown, Unavailable):
                await fields.set("name", b"value")

    world = {"timeline": "at 3.032 s kill n0 n1; never heal", "share_maps": True, **WORLD}
    writes = [sim.Call(at_s, "write", "key", 0) for at_s in (2, 3, 9)]
    core = sim.run(workload=lambda draw: writes, clients=1, key_type="map", **world)
    for run in (core, sim.run(program=program, **world)):
        assert list(run.ops.query("phase == 'faults' and kind == 'write'")["outcome"]) == ["ok", "unknown", "failed"]
        assert not run.violations


def test_both_engines_count_each_step_of_a_write_and_a_delete():
    async def program(cluster):
        cart = (await cluster.client()).map_("cart")
        for call in (lambda: cart.set("tea", b"1"), cart.delete, cart.items):
            await asyncio.sleep(0.5)
            await call()

    calls = [sim.Call(0.5 * at, kind, "cart", 0) for at, kind in enumerate(("write", "delete", "read"), 1)]
    core = sim.run(workload=lambda draw: calls, clients=1, key_type="map", share_maps=True, **WORLD)
    real = sim.run(program=program, share_maps=True, **WORLD)
    for run in (core, real):
        assert latencies_ms(run)[1] == pytest.approx(50, abs=1)
        # A round trip has eight messages. Each of the two writes has at least four round trips.
        assert run.summary()["write_messages"] >= 4.5 * 8
        assert run.summary()["read_messages"] >= 2 * 8
