"""Lets loaders and deletions learn of each other through the nodes, also between processes (§3c)."""

import asyncio
import logging
from collections.abc import Collection, Iterable
from itertools import batched
from typing import Final, NamedTuple

from quorumcache.core import messages as m
from quorumcache.core.client.loads import LoadBegin
from quorumcache.core.client.outcome import Doubted, Failed, Listed, Outcome
from quorumcache.core.config import Configuration
from quorumcache.core.config.rights import DELETE_ROLE
from quorumcache.core.model import slot_of, slot_parts
from quorumcache.core.types import FIELD_TYPES
from quorumcache.driver.flow.call_queue import unrefused
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.runtime.clock import now_us
from quorumcache.driver.runtime.outcomes import error_of
from quorumcache.driver.runtime.requests import AskLoads, ListLoads
from quorumcache.errors import QuorumCacheError, Unavailable

#: An epoch may end under a request, so a second one follows.
_TRIES: Final = 2

_log = logging.getLogger("quorumcache.client")


def questions_about(configuration: Configuration, slots: Iterable[bytes], began: LoadBegin | None) -> list[AskLoads]:
    """Return the requests that tell the groups of `slots` of a loader that `began`, or else of their deletion."""
    by_group: dict[bytes, list[bytes]] = {}
    for slot in slots:
        by_group.setdefault(configuration.group_of(slot).id, []).append(slot)
    parts = (part for each in by_group.values() for part in batched(each, m.READ_SLOTS_MAX, strict=False))
    return [AskLoads(list(part), began) for part in parts]


class LoadNotice:
    """Tells the nodes of a loader that begins now. It removes a slot from `leased` if a deletion may have missed it."""

    def __init__(self, operations: Operations, leased: dict[bytes, None]) -> None:
        self._operations = operations
        self._leased = leased
        self._began = LoadBegin(now_us(), {})
        #: When the last request that q nodes have answered was sent.
        self._sent_us: int | None = None
        self._task: asyncio.Task[QuorumCacheError | None] | None = None

    def covers(self, slot: bytes) -> bool:
        """Return whether the nodes have confirmed that each deletion of `slot` learns of the loader."""
        return self._sent_us is not None and slot in self._leased

    def end_us(self) -> int:
        """Return the cluster time at which the nodes may forget the loader. Call this after `confirm`."""
        assert self._sent_us is not None
        operations = self._operations
        return operations.cluster_us() + self._sent_us + operations.configuration.load_memory_us - now_us()

    def renew(self) -> None:
        """Tell the nodes in the background, unless they have heard of the loader lately."""
        if self._leased and not self._is_younger(0.5):
            self._running()

    async def confirm(self) -> None:
        """Return when a write that begins now ends before the nodes forget the loader. Raises as `Client.get` does."""
        error = None
        for _ in range(_TRIES):
            if self._leased and not self._is_younger(1):
                error = await asyncio.shield(self._running())
        if self._leased and not self._is_younger(1):
            raise error or Unavailable("nothing was stored, because the nodes took too long to answer: try again")

    def end(self) -> None:
        """Stop the request that is under way."""
        if self._task is not None:
            self._task.cancel()

    def _is_younger(self, part: float) -> bool:
        limit_us = part * self._operations.configuration.load_notice_us
        return self._sent_us is not None and now_us() - self._sent_us < limit_us

    def _running(self) -> asyncio.Task[QuorumCacheError | None]:
        if self._task is None or self._task.done():
            self._task = asyncio.create_task(self._tell(), name="announcing a loader")
        return self._task

    async def _tell(self) -> QuorumCacheError | None:
        operations = self._operations
        if not (requests := questions_about(operations.configuration, self._leased, self._began)):
            return None
        sent_us = now_us()
        try:
            with unrefused():  # The loader is running already.
                if len(requests) == 1:
                    outcomes = [await operations.untraced.one(requests[0], is_write=False)]
                else:
                    outcomes = await operations.untraced.many(requests, is_write=False)
        except QuorumCacheError as error:
            return error
        for outcome in outcomes:
            if type(outcome) is Doubted:
                self._began = LoadBegin(self._began.own_us, self._began.clocks_us | outcome.clocks_us)
                for slot in outcome.slots:
                    self._leased.pop(slot, None)
        if (failed := next((each for each in outcomes if type(each) is Failed), None)) is not None:
            return error_of(failed)
        self._sent_us = sent_us
        return None


class Loading(NamedTuple):
    """The `keys` that a deletion has to delete because of their loaders, even if no listing has them."""

    keys: set[bytes]
    #: Whether the answer took one round trip. Otherwise a listing that was sent beside it may be too old.
    is_prompt: bool = True


async def stop_loads(operations: Operations, prefix: bytes, infix: bytes) -> Loading:
    """Tell the nodes that the keys with `prefix` and `infix` are being deleted. Raises as `Client.scan` does."""
    await operations.open()
    if (writer := operations.writer) is None or operations.type in FIELD_TYPES:
        return Loading(set())
    namespace = operations.namespace.encode()
    if operations.is_primary:  # Its writes have no quorum, so only the client's own loaders are known.
        leased = (slot_parts(slot) for slots in list(operations.connection.leases.values()) for slot in list(slots))
        return Loading({key for space, key, _ in leased if space == namespace and key.startswith(prefix)})
    named = await _named_loaders(operations, writer, prefix, infix)
    keys, doubtful, wait_us = named.keys, named.doubtful, named.blind_us
    if doubtful:  # A loader's notice may have been on its way.
        again = await _named_loaders(operations, writer, prefix, infix)
        keys |= again.keys
        wait_us = max(wait_us, again.blind_us)
        if (left := doubtful & again.doubtful) and await _stop_doubtful(operations, left):
            wait_us = operations.configuration.load_memory_us
    if wait_us:
        await _outlast_unknown_loaders(operations, wait_us / 1e6)
    return Loading(keys, is_prompt=named.is_prompt and not wait_us and not doubtful)


class _Named(NamedTuple):
    """The `keys` whose loaders a correct node has named, and those that only liars may have named."""

    keys: set[bytes]
    doubtful: set[bytes]
    blind_us: int
    is_prompt: bool


async def _named_loaders(operations: Operations, writer: bytes, prefix: bytes, infix: bytes) -> _Named:
    namespace = operations.namespace.encode()
    for tries_left in reversed(range(_TRIES + 1)):
        configuration = operations.configuration
        starts = (m.Position(shards[0]) for shards in configuration.shards_of_groups.values())
        first = [ListLoads(namespace, prefix, infix, start, configuration.shards) for start in starts]
        parts = await _all_parts(operations, first)
        if operations.configuration is configuration:
            break
        if not tries_left:
            raise Unavailable("the cluster keeps changing its configuration: delete again")
    listed = []
    for part in parts:
        if type(part) is not Listed:
            raise error_of(part)
        listed.append(part)
    rights = configuration.rights_table
    keys = {key for part in listed for key in part.keys if rights.may(writer, DELETE_ROLE, namespace, key)}
    doubtful = keys & {part.keys[at] for part in listed for at in part.doubtful}
    is_prompt = len(parts) == len(first) and tries_left == _TRIES
    return _Named(keys - doubtful, doubtful, max(part.blind_us for part in listed), is_prompt)


async def _stop_doubtful(operations: Operations, keys: set[bytes]) -> bool:
    """Let the nodes stop the loaders of `keys`. Return whether a result may be on its way all the same.

    Tombstones would do that at once. But a liar could then have any number of its own keys written.
    """
    namespace = operations.namespace.encode()
    slots = [operations.stored_slot(slot_of(namespace, key)) for key in sorted(keys)]
    is_doubted = False
    for _, outcome in await _tell_of_deletion(operations, slots):
        if type(outcome) is not Doubted:
            raise error_of(outcome)
        is_doubted |= bool(outcome.slots)
    return is_doubted


async def stop_loads_of(operations: Operations, slots: Collection[bytes]) -> set[bytes]:
    """Tell the nodes that `slots` are being deleted. Return those in which they cannot rule out a running loader."""
    answers = await _tell_of_deletion(operations, slots)
    return {slot for asked, outcome in answers for slot in (outcome if type(outcome) is Doubted else asked).slots}


async def _tell_of_deletion(operations: Operations, slots: Collection[bytes]) -> list[tuple[AskLoads, Outcome]]:
    requests = questions_about(operations.configuration, slots, None)
    with unrefused():
        outcomes = await operations.untraced.many(requests, is_write=False)
    return list(zip(requests, outcomes, strict=True))


async def _all_parts(operations: Operations, requests: list[ListLoads]) -> list[Outcome]:
    """Return the outcomes of `requests`, and of those for their further pages."""
    parts: list[Outcome] = []
    while requests:
        with unrefused():
            outcomes = await operations.untraced.many(requests, is_write=False)
        parts += outcomes
        requests = [
            ListLoads(asked.namespace, asked.prefix, asked.infix, outcome.stop, asked.shards)
            for asked, outcome in zip(requests, outcomes, strict=True)
            if type(outcome) is Listed and outcome.stop is not None
        ]
    return parts


async def _outlast_unknown_loaders(operations: Operations, wait_s: float) -> None:
    """`call_timeout` limits only reads and writes. Under it, a busy cluster could never be cleared."""
    why = "the nodes have just restarted or changed their groups, have too many loaders, or disagree on them"
    _log.info("a deletion waits %.1f s for results that may be on their way, because %s", wait_s, why)
    await operations.pause(wait_s)
