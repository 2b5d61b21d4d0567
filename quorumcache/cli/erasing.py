"""Restarts the nodes of `quorumcache up` after a namespace was dropped, so that they rewrite their databases."""

import asyncio
from typing import Final

from quorumcache.cli.child_processes import Children
from quorumcache.cli.output import say
from quorumcache.core.config import Configuration
from quorumcache.core.config.formats import last_drop_of
from quorumcache.ops.durability import holders_of_dropped
from quorumcache.ops.readiness import wait_until_ready
from quorumcache.ops.survey import survey_latest

LOOK_S: Final = 3.0
#: The longest wait until the other nodes can do without one. A cluster with a liar may never get there.
READY_S_MAX: Final = 60.0


async def erase_by_restarts(configuration: Configuration, children: Children) -> None:
    """Run until cancelled. Each node of `configuration` restarts at most once for each drop, and one at a time."""
    done_epochs = dict.fromkeys((node.name for node in configuration.nodes), 0)
    while True:
        await asyncio.sleep(LOOK_S)
        chain, reports = await survey_latest(configuration, timeout_s=LOOK_S)
        configuration = chain[-1].configuration if chain else configuration
        epoch = last_drop_of(configuration)
        for name in holders_of_dropped(configuration, reports):
            if done_epochs.get(name, epoch) < epoch:
                done_epochs[name] = epoch
                if configuration.f:
                    await wait_until_ready(configuration, timeout_s=READY_S_MAX)
                say(f"{name} is restarted, to erase dropped values from its database.", dim=True, err=True)
                await children.restart(name)
