"""Decision 0022: a program that moves a cluster to its next epoch believes seals, and not a node's word."""

import asyncio
import time
from pathlib import Path

import pytest

from quorumcache.core import messages as m
from quorumcache.core.config import SignedConfiguration, amend
from quorumcache.errors import ConfigurationError
from tests.support.changing_cluster import live


async def test_a_false_claim_that_the_next_epoch_has_begun_is_not_believed(tmp_path: Path) -> None:
    """A liar that claims that the next epoch has begun is not believed.

    Otherwise `admin apply` would replace the cluster file by a configuration that no node uses.
    """
    async with live(tmp_path) as cluster:
        first, *others = cluster.running.values()
        handle = first.membership.handle

        def lie(request: m.Request, now_us: int, client: bytes | None = None) -> m.Reply:
            if isinstance(request, m.SealEpoch):
                return m.SealReply(request.id, now_us, [], True)
            return handle(request, now_us, client)

        def refuse(_successor: SignedConfiguration, _now_us: int) -> None:
            raise ConfigurationError("the disk is full")

        first.membership.handle = lie  # type: ignore[method-assign]
        for node in others:
            node.membership.seal = refuse  # type: ignore[method-assign]
        after = amend.retire_writer(cluster.configuration, "bob")
        progress = await cluster.change(after, timeout_s=1.0)
        assert progress.begun == set()
        assert len(progress.refused) == 3


async def test_after_a_seal_for_one_successor_no_node_is_asked_to_seal_for_another(tmp_path: Path) -> None:
    """Decision 0027: If a node has sealed its epoch for one successor, no node is asked to seal it for another.

    Here an administrator withdrew a draft, but had forgotten that it was applied. If half of the nodes sealed for each
    successor, the cluster would stop for ever.
    """
    async with live(tmp_path) as cluster:
        first = next(iter(cluster.running.values()))
        admin = cluster.founded.admin
        known = SignedConfiguration(amend.revoke_writer(cluster.configuration, "bob"))
        signed = SignedConfiguration(known.configuration, ((admin.public, admin.sign(known.signed_message)),))
        first.membership.seal(signed, time.time_ns() // 1000)
        with pytest.raises(ConfigurationError, match="for another successor"):
            await cluster.change(amend.retire_writer(cluster.configuration, "bob"))
        async with asyncio.timeout(20):
            for node in cluster.running.values():
                while node.membership.configuration != known.configuration:  # noqa: ASYNC110 - this has no event
                    await asyncio.sleep(0.05)
