"""Ends the transactions whose owners have left them, because readers without rights cannot (§18, rule 13)."""

import asyncio
from collections import Counter
from contextvars import Context
from typing import Final

from quorumcache.core.client.outcome import Heard
from quorumcache.core.client.transaction.commit import OP_TIMES_MAX
from quorumcache.core.client.watch.watching import Subject, Watching
from quorumcache.core.model import header_slot, header_time
from quorumcache.driver.runtime.base import BaseEngine
from quorumcache.driver.runtime.clock import now_us
from quorumcache.driver.runtime.requests import AskChanges, ReadEntry

#: After so many op_times, an owner has sent its decision and has stopped waiting for it.
_ABANDONED_OP_TIMES: Final = OP_TIMES_MAX + 1


def keep_ending_marks(engine: BaseEngine, namespace: bytes) -> None:
    """Look for abandoned marks in an exact namespace once in each `op_time`, until the engine ends."""
    if engine.has_sessions and namespace not in engine.tended:
        engine.tended.add(namespace)
        _plan(engine, namespace)


def _plan(engine: BaseEngine, namespace: bytes) -> None:
    def begin() -> None:
        if not engine.closed:
            engine.chores.start(("marks", namespace), lambda _: _end_marks(engine, namespace))
            _plan(engine, namespace)

    engine.loop.call_later(engine.configuration.op_time_us / 1e6, begin, context=Context())


async def _end_marks(engine: BaseEngine, namespace: bytes) -> None:
    """End the old marks of the keys that the client may read and write. The next round repeats each step that fails."""
    rights = engine.configuration.rights_table
    for prefix in rights.prefixes_to_change(engine.knowledge.writer or b"", namespace):
        subject = Subject(namespace, prefix, False)
        tried: set[bytes] = set()
        # An answer names only as many marks as fit.
        while slots := [slot for slot in await _abandoned_slots(engine, subject) if slot not in tried]:
            tried.update(slots)
            await _read(engine, namespace, slots)


async def _read(engine: BaseEngine, namespace: bytes, slots: list[bytes]) -> None:
    """A read ends the mark or the open expiry that it meets."""
    reads = []
    for slot in slots:
        typed = (engine.guard.slot_type(namespace) or bytes)(slot)
        await engine.take_place()
        reads.append(engine.start(ReadEntry(typed, head_bytes=1, is_probe=True)))
    await asyncio.gather(*reads)


async def _abandoned_slots(engine: BaseEngine, subject: Subject) -> list[bytes]:
    await engine.take_place()
    configuration, began_us = engine.configuration, now_us()
    outcome = await engine.start(AskChanges(Watching(configuration, subject, began_us), began_us))
    if type(outcome) is not Heard:
        return []
    # A liar could keep a mark young with a late stamp, so only a header that f+1 nodes name counts.
    counts = Counter(header for reply in outcome.replies.values() for header in dict.fromkeys(reply.headers))
    before_us = engine.knowledge.cluster_us() - _ABANDONED_OP_TIMES * configuration.op_time_us
    marks = (header for header, count in counts.items() if count > configuration.f)
    return [header_slot(header) for header in marks if header_time(header) < before_us]
