"""Actions that ask who wrote a value, and how the nodes vote."""

from typing import Final

from quorumcache.client import Explanation
from quorumcache.errors import Misuse
from sim.product.whole.action_run import MISSING, ActionRun, Actions
from sim.product.whole.records import COLLECTIONS, VALUES

ACTIONS: Final = Actions()
_HANDLES: Final = {"counters": "counter", "sets": "set_", "maps": "map_", "siblings": "siblings"}


@ACTIONS.on(*VALUES)
async def _get_with_writer(run: ActionRun) -> None:
    found = await run.client.get(run.key.name, with_writer=True)
    run.saw(run.key, MISSING if found is None else found.value)
    if found is not None:
        names = [each.name for each in run.client.configuration.writers]
        run.expect(found.writer in names, f"it names the unknown writer {found.writer}")


@ACTIONS.on(*VALUES, *COLLECTIONS)
async def _explain(run: ActionRun) -> None:
    cluster = run.records.cluster
    before = list(enumerate(cluster.nodes))  # A node may be replaced during the call, and its name stays.
    try:
        found = await _explanation(run)
    except Misuse:
        has_agent = run.program.connected is not run.program.process
        if has_agent:
            return
        raise
    run.tell(f"{run.key.name} has the votes {[each.judgement for each in found.nodes.values()]}")
    liars = {f"n{number}" for number, node in (*before, *enumerate(cluster.nodes)) if node.machine.has_lied}
    run.expect(liars.issuperset(found.liars), f"it calls an honest node a liar:\n{found}")
    if run.key.space in VALUES and found.state == "value":
        run.saw(run.key, found.value)


async def _explanation(run: ActionRun) -> Explanation:
    timeout = run.draw.choice((0.3, "1s"))
    if run.key.space in VALUES:
        return await run.client.explain(run.either(run.key.name), timeout=timeout)
    handle = getattr(run.client, _HANDLES[run.key.space])(run.key.name)
    found: Explanation = await handle.explain(timeout=timeout)
    return found
