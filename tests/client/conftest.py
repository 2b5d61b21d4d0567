"""The tests of this folder use clusters in their own process."""

from tests.support.client_fixtures import client, cluster, distant_cluster, failing_cluster, sync_client

__all__ = ["client", "cluster", "distant_cluster", "failing_cluster", "sync_client"]
