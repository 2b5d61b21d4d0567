"""Decides whether a proof, an evidence file or a backup is of a cluster that the user trusts.

Anybody can create a cluster with any names, so signatures alone say nothing about who wrote a value.
"""

import os
from collections.abc import Collection
from pathlib import Path
from typing import NamedTuple

from quorumcache.core.config import Configuration, SignedConfiguration
from quorumcache.core.config.files import parse_toml, to_toml
from quorumcache.errors import ConfigurationError, InvalidProof
from quorumcache.files.founding import cluster_file_of, read_cluster_file
from quorumcache.files.paths import expanded_path
from quorumcache.files.signing import history_beside
from quorumcache.wire.keys import verify


class Trust(NamedTuple):
    """The configurations that count: those with one of the `digests`, or that `admins_needed` of `admins` signed."""

    admins: Collection[bytes]
    admins_needed: int
    digests: Collection[bytes] = ()
    #: Administrators may also sign for other clusters.
    cluster_id: str | None = None
    #: The latest configuration that the user has, and its file.
    present: Configuration | None = None
    file: Path | None = None

    def require(self, signed: SignedConfiguration) -> None:
        """Raise InvalidProof unless a configuration with verified signatures counts."""
        configuration = signed.configuration
        signers = {admin for admin, _ in signed.signatures}.intersection(self.admins)
        is_signed = len(signers) >= max(self.admins_needed, configuration.admins_needed)
        if not is_signed and configuration.digest not in self.digests:
            raise InvalidProof(
                f"the configuration in the proof (cluster {configuration.cluster_id}, epoch {configuration.epoch}) is "
                "not signed by the administrators you trust: it is forged, or of another cluster. If your cluster had "
                "other administrators then, check it with the cluster file of that epoch"
            )
        if self.cluster_id not in (None, configuration.cluster_id):
            raise InvalidProof(f"it comes from the cluster {configuration.cluster_id}, and not from {self.cluster_id}")


def trust_in_admins(admins: Collection[bytes]) -> Trust:
    """Trust what more than half of `admins` have signed. Otherwise one of them could forge a configuration."""
    return Trust(admins, len(set(admins)) // 2 + 1)


def trust_in_cluster(cluster: str | os.PathLike[str] | SignedConfiguration) -> Trust:
    """Trust the administrators of a cluster, and the earlier epochs beside its file. Raises ConfigurationError."""
    if isinstance(cluster, SignedConfiguration):
        cluster.verify(verify)
        file = None
        history = [cluster]
    else:
        file = cluster_file_of(expanded_path(cluster))
        history = [read_cluster_file(file), *history_beside(file)]
    present = history[0].configuration
    digests = [each.configuration.digest for each in history]
    return Trust(present.admins, present.admins_needed, digests, present.cluster_id, present, file)


def text_of(signed: SignedConfiguration) -> str:
    """Return a configuration as text for a proof, without signatures that do not count.

    Such signatures could be changed without making the proof invalid.
    """
    configuration = signed.configuration
    message = signed.signed_message
    good = {admin: s for admin, s in signed.signatures if admin in configuration.admins and verify(admin, message, s)}
    return to_toml(SignedConfiguration(configuration, tuple(good.items())))


def configuration_in(text: str) -> SignedConfiguration:
    """Return the configuration in a proof, after its signatures and its form were checked. Raises InvalidProof."""
    try:
        signed = parse_toml(text)
        signed.verify(verify)
    except ConfigurationError as error:
        raise InvalidProof(f"the configuration in the proof is not valid: {error}") from None
    # Signatures cover the values, not the text. So the text has to be exactly the one that these values produce. An
    # invalid signature is refused even if enough others are valid, because its bits could be changed.
    admins = signed.configuration.admins
    message = signed.signed_message
    if to_toml(signed) != text:
        raise InvalidProof("the configuration in the proof is not in its canonical form")
    if len({admin for admin, _ in signed.signatures}) != len(signed.signatures) or not all(
        admin in admins and verify(admin, message, signature) for admin, signature in signed.signatures
    ):
        raise InvalidProof("the configuration in the proof carries a signature that is not valid")
    return signed
