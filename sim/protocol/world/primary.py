"""The constants of mode primary in the simulator (§10)."""

from typing import Final

from quorumcache.core.node.forwarding import SILENCE_US_MAX

#: The namespace in mode primary.
NAMESPACE: Final = b"primary"
#: How long to wait after the faults. By then, nodes have sent unconfirmed writes again, and peers have confirmed them.
QUIET_US: Final = SILENCE_US_MAX + 1_000_000
