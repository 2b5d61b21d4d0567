"""Defines the few facts that a node must remember across restarts, even if it keeps its cache only in memory.

A node that forgot which change of the cluster's configuration it had signed could sign a conflicting one. So a small
record beside its signing key lists those changes, and the configurations (*epochs*) in which it has served.
files/sealrecord.py keeps the record in files, and the simulator keeps it in memory (§9).
"""

from typing import Protocol

from quorumcache.core.config import Configuration, SignedConfiguration
from quorumcache.core.proofs.seals import Step


class KeyRecord(Protocol):
    """The lasting record of a node's key. A note is durable when its method returns. Errors are ConfigurationErrors."""

    def know(self, configuration: Configuration) -> None:
        """Keep a configuration, because later epochs may accept its certificates."""

    def remember(self, before: Configuration, successor: SignedConfiguration) -> None:
        """Note that `before` ends with this successor and no other. The node signs its seal only afterwards."""

    def remembered(self, before: Configuration) -> SignedConfiguration | None:
        """Return the successor for which the node sealed `before`, or None."""

    def began(self, before: Configuration, step: Step) -> None:
        """Note that the epoch after `before` has begun, with the seals that prove it."""

    def steps_from(self, trusted: Configuration) -> tuple[Step, ...]:
        """Return the steps that the node took after `trusted`."""

    def past(self, configuration: Configuration) -> tuple[list[Configuration], list[Step]]:
        """Return the known configurations before this one, and the steps that led here. The oldest come first."""

    def serves(self, configuration: Configuration) -> None:
        """Note that the node serves in this epoch. The node answers requests there only afterwards."""

    def has_served(self, configuration: Configuration) -> bool:
        """Return whether `serves` was called for this epoch."""

    def joined(self, before: Configuration) -> None:
        """Note that the node has finished joining shards in the epoch after `before`.

        It no longer asks the members of `before` for those shards.
        """

    def has_joined(self, before: Configuration) -> bool:
        """Return whether `joined` was called for this epoch."""


def chain_from(trusted: Configuration, record: KeyRecord) -> list[Configuration]:
    """Return `trusted` and the later configurations that `record` leads to, the oldest first."""
    return [trusted, *(step.successor.configuration for step in record.steps_from(trusted))]


def note_missed_step(record: KeyRecord, before: Configuration, step: Step) -> Configuration:
    """Note a step that happened without the node, as if the node had sealed `before`. Return the next configuration."""
    record.remember(before, step.successor)
    record.began(before, step)
    return step.successor.configuration
