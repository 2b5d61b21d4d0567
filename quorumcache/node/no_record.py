"""Replaces the lasting record of a node's key (files/sealrecord.py) if the node runs without one."""

from quorumcache.core.config import Configuration, SignedConfiguration
from quorumcache.core.proofs.evidence import Proof
from quorumcache.core.proofs.seals import Step
from quorumcache.errors import ConfigurationError


class NoRecord:
    """A record that keeps nothing. The node cannot seal an epoch with it."""

    def remember(self, before: Configuration, successor: SignedConfiguration) -> None:
        """Raise ConfigurationError, because a node that forgets its seals must not seal."""
        raise ConfigurationError(
            "this node runs without a record of seals, so it cannot end an epoch: stop all nodes, and start them under "
            "the new configuration"
        )

    def began(self, before: Configuration, step: Step) -> None:
        """Raise ConfigurationError, like `remember`."""
        self.remember(before, step.successor)

    def remembered(self, before: Configuration) -> None:
        """Return None, because the node has sealed nothing."""

    def steps_from(self, trusted: Configuration) -> tuple[Step, ...]:
        """Return no steps."""
        return ()

    def past(self, configuration: Configuration) -> tuple[list[Configuration], list[Step]]:
        """Return no configurations and no steps."""
        return [], []

    def joined(self, before: Configuration) -> None:
        """Do nothing."""

    def has_joined(self, before: Configuration) -> bool:
        """Return False, because nothing was noted."""
        return False

    def serves(self, configuration: Configuration) -> None:
        """Do nothing."""

    def has_served(self, configuration: Configuration) -> bool:
        """Return True. Without a record, the node has to assume that it has answered requests in this epoch before."""
        return True

    def know(self, configuration: Configuration) -> None:
        """Do nothing."""

    def convict(self, proof: Proof) -> None:
        """Do nothing."""

    def proofs(self, count_max: int) -> tuple[list[Proof], list[str]]:
        """Return no proofs and no error texts."""
        return [], []
