"""Tells the results of loaders from the values that a program has stored itself, such as locks."""

from itertools import batched
from typing import Final

from quorumcache.core.client.outcome import Found, Outcome
from quorumcache.core.types.envelopes import PLAIN
from quorumcache.driver.listing import HEADS_MAX, read_heads
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.namespace.paging import is_root
from quorumcache.errors import CannotOpen

#: An encrypted value has to be read whole, so only this many are read at a time.
_WHOLE_MAX: Final = 32


async def without_results(operations: Operations, keys: list[bytes]) -> set[bytes]:
    """Return those of `keys` that have a value which no loader has stored. Raises as `Client.get` does."""
    read = Operations.read_many if operations.is_encrypted else read_heads
    others = set()
    for some in batched(keys, _WHOLE_MAX if operations.is_encrypted else HEADS_MAX, strict=False):
        slots = [operations.slot(key) for key in some]
        for key, slot, outcome in zip(some, slots, await read(operations, slots), strict=True):
            if await _is_other_value(operations, slot, outcome):
                others.add(key)
    return others


async def _is_other_value(operations: Operations, slot: bytes, outcome: Outcome) -> bool:
    is_large = type(outcome) is Found and is_root(outcome.salted)
    try:  # The first bytes of a root do not name its pages.
        outcome, preamble = await operations.preamble(slot, await operations.read(slot) if is_large else outcome)
    except CannotOpen:  # No loader would use it.
        return True
    if type(outcome) is not Found:
        operations.check_miss(outcome, not operations.is_primary)
        return False
    if preamble.is_guarded or preamble.content != PLAIN:
        return False
    # Without a label, a result in pages looks like any other large value. It must not outlive its invalidation.
    return bool(preamble.label) or not is_large
