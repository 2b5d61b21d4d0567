"""Decides whether a node may start with its cluster file. The node's record is the anchor (core/config/descent.py)."""

from pathlib import Path

from quorumcache.core.config import Configuration, SignedConfiguration
from quorumcache.core.config.descent import descends
from quorumcache.core.config.parties import parties_in
from quorumcache.core.config.succession import CHAIN_MAX
from quorumcache.core.node.lifecycle.key_record import chain_from
from quorumcache.errors import ConfigurationError
from quorumcache.files.founding import kept_beside, read_cluster_file
from quorumcache.files.sealrecord import SealRecord
from quorumcache.net.epoch_change import steps_from
from quorumcache.wire.keys import verify


async def trusted_configuration(file: Path, record: SealRecord, timeout_s: float) -> Configuration:
    """Return the configuration of a cluster file. Raise ConfigurationError unless it descends from the node's anchors.

    If links are missing, this asks other nodes for them, and waits `timeout_s` for each answer.
    """
    anchor = record.anchor()
    signed = read_cluster_file(file, known_epoch=0 if anchor is None else anchor.epoch)
    config = signed.configuration
    if anchor is None or anchor == config:
        return config
    if parties_in(anchor) and config.epoch < anchor.epoch:
        # An older file could otherwise take the node back behind a full stop, to a party that has left.
        is_trusted = _leads_to(anchor, config, record)
    else:
        hints = [*map(SignedConfiguration, record.past(anchor)[0]), *kept_beside(file)]
        is_trusted = await _descends(signed, anchor, hints, timeout_s)
    if not is_trusted:
        raise ConfigurationError(_refusal(file, anchor, record))
    return config


def _leads_to(anchor: Configuration, older: Configuration, record: SealRecord) -> bool:
    """Return whether the record leads from `older` to the anchor. The last epoch may only be sealed so far."""
    chain = chain_from(older, record)
    sealed = record.remembered(chain[-1])
    return anchor in chain or (sealed is not None and sealed.configuration == anchor)


async def _descends(
    signed: SignedConfiguration, anchor: Configuration, hints: list[SignedConfiguration], timeout_s: float
) -> bool:
    """Return whether `signed` descends from the anchor, by `hints` and by the links that other nodes prove."""
    reached = anchor
    while not descends(signed, anchor, hints, verify):
        if len(hints) > CHAIN_MAX or not (steps := await steps_from(reached, timeout_s=timeout_s)):
            return False
        hints = [*hints, *(step.successor for step in steps)]
        reached = steps[-1].successor.configuration
    return True


def _refusal(file: Path, anchor: Configuration, record: SealRecord) -> str:
    text = (
        f"{file}: does not descend from epoch {anchor.epoch} of {anchor.cluster_id}, which this node has in "
        f"{record.directory}. It is forged, older, of another cluster, or no node has shown the epochs between them. "
        "Start the node with its former file: it finds later epochs by itself. Another cluster needs a new key"
    )
    known = record.known_file(anchor)
    if anchor.previous and known.exists():
        text += f". Only if the other nodes never ran the fingerprint {anchor.fingerprint}, delete {known}"
    return text
