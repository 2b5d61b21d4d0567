"""A client on a machine whose clock is wrong."""

import time

import pytest

from quorumcache import Client
from quorumcache.testing import LocalCluster


def client_with_wrong_clock(cluster: LocalCluster, ahead_s: int) -> Client:
    """Return a client that has not connected, and whose guess of the time is `ahead_s` too late."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "time_ns", lambda real=time.time_ns: real() + ahead_s * 10**9)
        return Client(cluster.signed, key=cluster.writers["default"])
