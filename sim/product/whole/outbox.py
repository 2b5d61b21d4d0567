"""Changes of counters, sets and maps through an outbox. Each program has one directory."""

import math
from contextlib import suppress
from typing import Any, Final

from quorumcache.client.collections.counter import AMOUNT_MAX
from quorumcache.errors import DeadLettered, OutcomeUnknown
from sim.product.whole import collections
from sim.product.whole.action_run import ActionRun, Actions
from sim.product.whole.model import FOR_EVER, Step
from sim.product.whole.records import NAMED
from sim.product.world.blocking import is_in_thread

ACTIONS: Final = Actions()


@ACTIONS.on("counters", *NAMED, weight=3)
async def _deliver(run: ActionRun) -> None:
    """The changes are complete after `flush`. Until then, that of a name may happen again."""
    program = run.program
    key = run.key
    space = run.family.space
    steps = dict[int, Step]()
    directory = program.kept("directory", run.records.stage.directory)
    outbox: Any = program.kept(("outbox", is_in_thread()), lambda: run.client.outbox(directory, durability="process"))
    handle = getattr(outbox, collections.HANDLES[space])(key.name, ttl=math.inf)
    for number, name in enumerate(collections.some_names(run, run.draw.randint(1, 3))):
        if space == "counters":
            if (amount := 1 << len(key.known)) > AMOUNT_MAX // 2:
                return
            key.known.append(amount)
            steps[number] = collections.put_field(run, amount, True, FOR_EVER)
            await handle.add(amount)
            continue
        content = space == "sets" or run.content()
        removes = run.flip(0.3)
        step = collections.removal(run, name) if removes else collections.put_field(run, name, content, FOR_EVER)
        steps[number] = step
        for _ in range(2):
            run.beside(key, step, step.effects[key.name])
        await (handle.remove(name) if removes else handle.add(name) if space == "sets" else handle.set(name, content))
    with suppress(DeadLettered):
        await outbox.flush(3)
    if letters := await outbox.dead_letters():
        run.expect(program.writer not in run.records.writers, f"a writer with all rights has dead letters: {letters}")
        raise OutcomeUnknown("the changes may be dead letters")
    with run.writing(steps):
        run.tell("the outbox is flushed")
