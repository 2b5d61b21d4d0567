"""The methods for keys that an outbox, its blocking form and a batch share."""

import math
import time
from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any

from quorumcache.client.collections.siblings import Merge
from quorumcache.client.outbox.changes import EARLY, Pending, Target
from quorumcache.client.outbox.copy import Copy, Shown
from quorumcache.client.outbox.couriers import Couriers
from quorumcache.client.outbox.handles import Inlet, MergeRule, OutboxCounter, OutboxMap, OutboxSet, OutboxSiblings
from quorumcache.client.outbox.keeping import now_us_of
from quorumcache.client.outbox.kinds import for_disk, target_in
from quorumcache.client.outbox.missing_methods import missing_in_outbox
from quorumcache.client.outbox.revisions import (
    NO_BASE,
    ByFunction,
    Call,
    Revision,
    from_base,
    refuse_call_from_function,
)
from quorumcache.client.outbox.stale_sets import Callers
from quorumcache.client.outbox.tables import Tables
from quorumcache.client.outbox.views import value_of
from quorumcache.driver.cursor import as_given, prefix_bytes
from quorumcache.driver.exact.compare_and_set import ABSENT
from quorumcache.driver.namespace.encoding import checked_key
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.values.arguments import Duration, Key


class OutboxKeys[R](ABC):
    """Hands out the keys of an outbox."""

    def __init__(self, operations: Operations, couriers: Couriers, max_age_s: float, callers: Callers) -> None:
        self._operations = operations
        self._couriers = couriers
        self._max_age_s = max_age_s
        self._by_type: dict[str, Operations] = {}
        self._callers = callers

    if not TYPE_CHECKING:  # Type checkers would accept any name.
        __getattr__ = missing_in_outbox

    def counter(self, key: Key, *, ttl: Duration | None = None) -> OutboxCounter[R]:
        """Return the counter with this key. The namespace and `ttl` work as in `Client.counter`."""
        return OutboxCounter(self._inlet, key, ttl)

    def set_(self, key: Key, *, ttl: Duration | None = None) -> OutboxSet[R]:
        """Return the set with this key."""
        return OutboxSet(self._inlet, key, ttl)

    def map_(self, key: Key, *, ttl: Duration | None = None) -> OutboxMap[R]:
        """Return the map with this key."""
        return OutboxMap(self._inlet, key, ttl)

    def siblings(self, key: Key, *, merge: Merge, ttl: Duration | None = None) -> OutboxSiblings[R]:
        """Return the siblings with this key. `merge` runs in any thread, while the file is locked, so keep it quick."""
        handle = OutboxSiblings(self._inlet, key, ttl, merge)
        self._couriers.keep_rule(handle._target, MergeRule(merge, self._operations.serializer))
        return handle

    def get(self, key: Key, default: Any = None) -> Any:
        """Return the value of a kept key, with its waiting change, or `default`. This asks no node.

        Raises Misuse if the key is not kept, and Unavailable before the first copy.
        """
        operations = self._operations
        target = self._plain_target(key)
        return self._show(operations, target, None, lambda shown: value_of(operations, target, shown, default))

    def set(self, key: Key, value: Any, *, ttl: Duration | None = None, base: Any = NO_BASE) -> R:
        """Set a kept key. `ttl` counts from this call. Raises Misuse if the key is not kept.

        `base` is the value from which you have made `value`. If the site shows another one by now, `on_conflict`
        decides, or this raises EditConflict. With `base=None`, any value raises. Without `base`, this replaces the
        value that the site shows.
        """
        operations = self._operations
        revision = from_base(operations, base, value)
        return self._edit(key, operations.serialize(value), self._lifetime_s(ttl), revision)

    def update(self, key: Key, function: Callable[[Any], Any], *, ttl: Duration | None = None) -> Any:
        """Set a kept key to `function(value)`, atomically among the directory's workers, and return the new value.

        `function` gets None for a missing key, and may return `ABSENT` to delete it. It runs once, while the file is
        locked, so it must be quick and not call the outbox. If it raises, nothing is stored. Without a `ttl` here
        or in the client, the key keeps the expiry that it has at the delivery. Raises as `get` does.
        """
        return self._edit(key, None, self._lifetime_s(ttl), ByFunction(self._operations, function, ttl))

    def delete(self, key: Key, *, base: Any = NO_BASE) -> R:
        """Delete a kept key. `base` works as in `set`. Raises Misuse if the key is not kept."""
        return self._edit(key, None, math.inf, from_base(self._operations, base, ABSENT))

    def keys(self, prefix: Key = "") -> Any:
        """Return the sorted keys of the client's namespace that begin with `prefix`. Raises as `get` does."""
        refuse_call_from_function()
        start, now_us = target_in(self._operations, prefix_bytes(prefix)), now_us_of(self._operations)

        def living(tables: Tables) -> list[bytes]:
            return Copy(tables).living_keys(start, now_us)

        return self._read(living, lambda keys: [as_given(key, prefix) for key in keys], is_short=False)

    def _plain_target(self, key: Key) -> Target:
        self._operations.slot(key)  # Raises Misuse if the namespace's keys have fields.
        return target_in(self._operations, checked_key(key))

    def _lifetime_s(self, ttl: Duration | None) -> float:
        return self._operations.lifetime_us(ttl) / 1e6 or math.inf

    def _edit(self, key: Key, data: bytes | None, ttl_s: float, revision: Revision | None) -> R:
        target = self._plain_target(key)
        data = for_disk(self._operations, target.key, data)
        change = Pending(target, data=data, ttl_s=ttl_s, until_s=time.time() + self._max_age_s)
        return self._change(Call([change], revision))

    def _look(self, operations: Operations, key: bytes, name: bytes | None, result_of: Callable[[Any], Any]) -> Any:
        target = target_in(operations, key)
        return self._show(operations, target, name, lambda shown: result_of(value_of(operations, target, shown)))

    def _show(
        self, operations: Operations, target: Target, name: bytes | None, result_of: Callable[[Shown], Any]
    ) -> Any:
        """Return `result_of` a key, or of only one of its names."""
        refuse_call_from_function()
        reads, now_us = self._callers.own_reads(), now_us_of(operations)

        def noted(shown: Shown) -> Any:
            result = result_of(shown)
            reads.note(target, name, shown.parts)
            return result

        return self._read(lambda tables: Copy(tables).show(target, now_us, name), noted)

    def _change(self, call: Call) -> R:
        refuse_call_from_function()
        return self._store([call._replace(revision=self._callers.own_reads().guard(call.changes, call.revision))])

    def _inlet(self, kind: str) -> Inlet[R]:
        if kind not in self._by_type:
            if not (own := self._operations).knows_cluster:
                return Inlet(own, EARLY + own.namespace, self._max_age_s, self._change, self._look)
            self._by_type[kind] = self._operations.of_type(kind)
        return Inlet(self._by_type[kind], self._by_type[kind].namespace, self._max_age_s, self._change, self._look)

    @abstractmethod
    def _read[T](self, work: Callable[[Tables], T], result_of: Callable[[T], Any], *, is_short: bool = True) -> Any:
        """Return `result_of(work(tables))`. Only `work` runs in a transaction."""

    @abstractmethod
    def _store(self, calls: Sequence[Call]) -> R:
        """Put the changes of all `calls` into the file, or none. The result is that of the last call."""
