"""The names by which clients learn that a test or a simulation runs. early_clients.py and `sim` set them."""

from typing import Final

#: Set under a test, also for its subprocesses: the directory of the test's cluster, or `NO_CLUSTER`.
TEST_VARIABLE: Final = "QUORUMCACHE_TEST"
#: Commands show this text in their errors.
NO_CLUSTER: Final = "quorumcache-test-without-a-cluster-fixture"
HIDE_OPTION: Final = "quorumcache_hide_shell"
#: The tool that will give clients a cluster later: pytest or the simulator.
allowed_by: str | None = None
