"""Tests of connecting and closing need sessions as users have them: with TLS."""

from collections.abc import AsyncIterator

import pytest

from quorumcache.testing import LocalCluster


@pytest.fixture
async def cluster() -> AsyncIterator[LocalCluster]:
    """Four nodes. Operations have enough time even on a busy machine."""
    async with LocalCluster(max_skew=0.02, op_time=30.0, grace=0.05) as cluster:
        yield cluster
