"""Prepares the start of a node: waits until the cluster names its key, or asks for epochs that the node missed."""

from __future__ import annotations

import asyncio
import time

from quorumcache.core.config import Configuration
from quorumcache.core.node.applicant import Applicant
from quorumcache.core.node.jobs import TICK_US
from quorumcache.core.node.key_record import KeyRecord, chain_from, note_missed_step
from quorumcache.files.sealrecord import SealRecord
from quorumcache.net.epoch_change import steps_from
from quorumcache.net.peers import Peers
from quorumcache.wire.keys import verify


async def wait_to_join(configuration: Configuration, key: bytes, record: KeyRecord) -> None:
    """Ask the cluster's nodes, without proving a key, until a later epoch names `key`. Write the steps to the record.

    This waits for as long as no epoch names the key. Raises ConfigurationError if the record cannot be written.
    """
    applicant = Applicant(configuration, key, record, verify, first_id=time.time_ns() >> 8)
    while not applicant.is_member:
        asked = applicant.configuration
        async with Peers(asked, range(len(asked.nodes)), None) as peers:
            peers.on_reply = applicant.receive
            while True:
                peers.send(applicant.wake(time.monotonic_ns() // 1000))
                if applicant.configuration is not asked:
                    break
                await peers.heard(TICK_US / 1e6)


async def learn_missed(configuration: Configuration, record: SealRecord, timeout_s: float) -> None:
    """Ask other nodes for the steps to epochs that began while this node was away, and add them to its record.

    The record lacks them if the node is started with a later cluster file. Without them, the node cannot lead clients
    and nodes with an older file to the present epoch. Nothing else depends on them: if nobody answers within
    `timeout_s`, the next start asks again. Raises ConfigurationError if the record cannot be written.
    """
    configuration = chain_from(configuration, record)[-1]
    current = record.unfollowed(configuration)
    if current is None:
        return
    steps = await steps_from(current, timeout_s=timeout_s)
    if configuration.digest not in [step.successor.configuration.digest for step in steps]:
        return  # No steps lead here, for example because all nodes were stopped for the change.
    for step in steps:
        if step.successor.configuration.epoch > configuration.epoch:
            break  # The node moves to later epochs after its start, like any node that was away.
        current = note_missed_step(record, current, step)


async def wait_unless_ended(waiting: asyncio.Task[None], end: asyncio.Event) -> bool:
    """Wait until `waiting` is done or `end` is set, and cancel the other. Return True if `waiting` is done."""
    ending = asyncio.ensure_future(end.wait())
    try:
        await asyncio.wait((waiting, ending), return_when=asyncio.FIRST_COMPLETED)
        if not waiting.done():
            return False
        waiting.result()
        return True
    finally:
        for task in (waiting, ending):
            task.cancel()
        await asyncio.gather(waiting, ending, return_exceptions=True)
