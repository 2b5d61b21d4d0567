"""Ends some runs with plain writes whose callers have left. None may replace a write that began much later.

Ada reaches three nodes, of which one refuses everything, so her writes stay open for as long as they can. She begins
two puts and two deletes of other keys in each second. Then Bob writes all keys, and her fourth link heals. Her deletes
go on for the promised time. Of her puts, only the messages that were already sent may land.
"""

import asyncio
from contextlib import suppress
from typing import Final

from quorumcache.errors import OutcomeUnknown, Unavailable
from quorumcache.testing.behaviours import RefusesEverything
from sim.product.whole.hazards import cut_off
from sim.product.world.cluster import Cluster
from sim.product.world.stage import Stage

_KEYS_COUNT: Final = 16
_TIMEOUT_S: Final = 0.2
#: Bob's writes have ended when Ada's link heals.
_HEALS_AFTER_S: Final = 0.5


async def play_late_writes(stage: Stage) -> None:
    """Give the verdict `late-writes`."""
    cluster = Cluster(stage, "late", has_real_times=True)
    await cluster.recovered()
    configuration = cluster.signed.configuration
    put_bound_us = 2 * configuration.max_skew_us
    bound_us = 2 * configuration.op_time_us + put_bound_us
    ada, bob = stage.process("ada"), stage.process("bob")
    liar = cluster.nodes[0].machine
    ended_us: dict[str, int] = {}  # key -> when Ada's last call ended

    async def write_and_leave() -> None:
        client = await cluster.client().__aenter__()  # It stays open, and goes on with the writes.
        await client.set("first", b"")
        liar.behaviour = RefusesEverything(liar.key.sign)
        cut_off(stage, ada, cluster.nodes[-1:], round((_KEYS_COUNT + _HEALS_AFTER_S) * 1e6))
        hasty = client.namespace("default", call_timeout=_TIMEOUT_S)
        for number in range(_KEYS_COUNT):
            for key in [f"put {number}", f"delete {number}"] * 2:
                with suppress(OutcomeUnknown, Unavailable):
                    await (hasty.set(key, b"ada") if key.startswith("put") else hasty.delete(key))
                ended_us[key] = stage.world.now_us
            await asyncio.sleep(1 - 4 * _TIMEOUT_S)

    async def overwrite_and_check() -> None:
        began_us = stage.world.now_us
        async with cluster.client() as client:
            await client.set_many(dict.fromkeys(ended_us, b"bob"))
            await asyncio.sleep(bound_us / 1e6)
            for key, at_us in ended_us.items():
                is_replaced = await client.get(key) != b"bob"
                late_us = began_us - at_us
                text = f"Ada's write replaces that of Bob, which began {late_us / 1e6:.1f} s after her call had ended"
                if is_replaced and late_us > configuration.op_time_us:
                    stage.report.event(text, "late writes that won after op_time")
                is_late = late_us > (put_bound_us if key.startswith("put") else bound_us)
                stage.report.verdict("late-writes", text if is_replaced and is_late else "")

    await stage.run_in(ada, write_and_leave)
    await stage.run_in(bob, overwrite_and_check)
    ada.kill()
    liar.behaviour = None
