"""One budget for the known values of all clients in a process (§4, read 1k).

A client drops only its own values, because the others may belong to other threads. So the budget needs no lock. Threads
that add a value at the same moment can exceed it by one value each.
"""

from typing import Final
from weakref import ref

from quorumcache.core.client import known_values
from quorumcache.core.client.known_values import KnownValues
from quorumcache.errors import Misuse
from quorumcache.files.variables import variable

BUDGET_VARIABLE: Final = "QUORUMCACHE_KNOWN_VALUES_MIB"
#: The process of each member. A forked process does not count its copies of the parent's values.
_MEMBERS: Final[dict[ref[KnownValues], int]] = {}


def share_budget(values: KnownValues, process: int) -> None:
    """Limit `values` to the room that the other clients of `process` leave. Raises Misuse for a wrong variable."""
    budget_bytes = _budget_bytes()

    def allowed_bytes(own: KnownValues) -> int:
        members = [member() for member, owner in _MEMBERS.copy().items() if owner == process]
        return budget_bytes - sum(each.size_bytes for each in members if each is not None and each is not own)

    _MEMBERS[ref(values, _MEMBERS.pop)] = process
    values.allowed_bytes = allowed_bytes


def _budget_bytes() -> int:
    if not (text := variable(BUDGET_VARIABLE)):
        return known_values.KNOWN_BYTES_MAX
    if not (text.isascii() and text.isdigit() and len(text) < 10):
        raise Misuse(f"{BUDGET_VARIABLE}={text[:40]!r} is no size: give a whole number of MiB, or 0 to keep no values")
    return int(text) << 20
