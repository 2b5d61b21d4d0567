"""Tells the requests of a client's reads from those of its writes."""

from quorumcache.core import messages as m
from quorumcache.core.client.coordinator import Coordinator
from quorumcache.core.client.exact.result import EntryRead
from quorumcache.core.client.read.hedged import FullRound
from quorumcache.core.client.write.overtaken import Overtaken


def serves_read(core: Coordinator, request: m.Request) -> bool:
    """Return whether `core` sends `request` for a read. A read may store an entry, and a write may ask for one."""
    operation = core._routes.get(request.id)
    if isinstance(operation, EntryRead | Overtaken):
        return False
    is_question = isinstance(request, m.Read | m.ReadFull | m.Confirm | m.Get | m.Outline | m.Fields | m.NoteLoads)
    return is_question or isinstance(operation, FullRound)
