"""A deletion that depends on an unchanged key loses no confirmed change."""

import asyncio
from types import SimpleNamespace

import sim
from quorumcache.ops.rewrite import delete_if_unchanged


def test_an_add_does_not_count_as_just_before_a_conditional_deletion() -> None:
    async def program(cluster):
        admin, adder = await cluster.client("sweeper"), await cluster.client("adder")
        counters = [admin.counter(f"sales:{number}") for number in range(16)]
        await asyncio.gather(*(counter.add(1) for counter in counters))
        cluster.inject("slow sweeper by 10 ms; slow adder by 10 ms")

        async def race(number, counter):
            found = await counter._found()
            entries = [SimpleNamespace(header=raw) for raw in (found.header, *dict(found.fields))]
            seen = SimpleNamespace(slot=counter._base, entries=entries)
            deletion = asyncio.create_task(delete_if_unchanged(counter._operations, seen))
            await asyncio.sleep(0.002 * number)
            await adder.counter(f"sales:{number}").add(100)
            return await deletion, await counter.value()

        return set(await asyncio.gather(*(race(*each) for each in enumerate(counters))))

    (results,) = sim.check(program, seeds=[0], faults=0, writers=["sweeper", "adder"])
    assert (True, 100) in results
    assert results <= {(True, 100), (False, 101)}
