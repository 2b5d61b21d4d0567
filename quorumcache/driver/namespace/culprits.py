"""Names the nodes that kept a call from ending within its `call_timeout`.

The operations of such a call are still running, so they have no failure that could name the nodes.
"""

from collections.abc import Iterable, Iterator

from quorumcache.core.config import Configuration, Group
from quorumcache.driver.runtime import requests as r
from quorumcache.driver.runtime.base import BaseEngine
from quorumcache.errors import Unavailable, printable


def culprits_text(engine: BaseEngine, requests: Iterable[r.Request], since_us: int) -> str:
    """Return the end of an error, with the nodes of `requests` that have lied or been silent since `since_us`."""
    configuration = engine.configuration
    asked: set[int] = set()
    in_reserve: set[int] = set()  # In mode primary, most nodes get no request.
    for request in requests:
        for group, is_primary in _groups_of(request, configuration):
            (in_reserve if is_primary else asked).update(group.members)
    nodes = asked | in_reserve
    liars = {node for node in nodes if engine.knowledge.has_lied(node, since_us)}
    silent = {node for node in asked if engine.knowledge.is_silent(node, since_us)}
    silent |= {node for node in in_reserve if engine.knowledge.is_unreachable(node)}
    return "".join(
        f"; {', '.join(configuration.nodes[node].name for node in sorted(named))} {deed}"
        for named, deed in ((liars, "sent an invalid answer"), (silent, "did not answer"))
        if named
    )


def unconnected_text(engine: BaseEngine) -> str:
    """Return the end of an error, with the nodes that have no session and the reasons."""
    try:
        return printable("".join(f"; {name}: {why}" for name, why in engine.unreachable.items()))
    except Unavailable:
        return "; its agent has not started"


def _groups_of(request: r.Request, configuration: Configuration) -> Iterator[tuple[Group, bool]]:
    """Yield the groups that `request` goes to, each with whether it uses mode primary."""
    slots: Iterable[bytes] = ()
    match request:
        case r.ReadEntry() | r.ReadSlot() | r.WriteSlot() | r.ChangeSlot():
            slots = (request.slot,)
        case r.ReadCopy():
            slots = (request.copy.slot,)
        case r.ConfirmCopies():
            slots = (request.wanted[0].slot,)
        case r.AddToCounter():
            slots = (request.base,)
        case r.ReadVersions() | r.AskLoads():
            slots = request.slots
        case r.CommitWrites():
            slots = (*request.expected, *request.writes)
        case r.AskChanges() if request.watching.configuration.digest == configuration.digest:
            yield from ((group, False) for group in request.watching.groups)
        case r.ListKeys() | r.ListLoads() if request.shards == configuration.shards:
            yield configuration.shard_groups[request.start.shard], False
    for slot in slots:
        yield configuration.group_of(slot), configuration.is_primary(slot)
