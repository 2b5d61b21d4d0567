"""Keeps a node's proofs of other nodes' and writers' misbehaviour over its restarts (§16)."""

from __future__ import annotations  # noqa: TID251

import logging
from typing import TYPE_CHECKING

from quorumcache.core.node.handlers.misbehaviour import recall
from quorumcache.errors import ConfigurationError

if TYPE_CHECKING:
    from quorumcache.core.node.node import Node
    from quorumcache.files.sealrecord import SealRecord
    from quorumcache.node.no_record import NoRecord

_log = logging.getLogger("quorumcache.node")


class Convictions:
    """Loads and saves a node's proofs, in the record beside its key. If the disk fails, only proofs are lost."""

    def __init__(self, record: SealRecord | NoRecord) -> None:
        self._record = record
        self._kept = 0

    def load(self, node: Node) -> None:
        """Give a starting node the proofs that were saved, if they are still valid."""
        proofs, troubles = self._record.proofs(node.limits.evidence_max)
        for proof in proofs:
            recall(node, proof)
        for trouble in troubles:
            _log.warning("%s", trouble)
        self._kept = len(node.evidence)

    def keep(self, node: Node) -> None:
        """Save the next proof that is not saved yet. Only one for each call, because the disk takes milliseconds."""
        if self._kept == len(node.evidence):
            return
        proof = node.evidence[self._kept]
        self._kept += 1
        try:
            self._record.convict(proof)
        except ConfigurationError as problem:
            _log.warning("a proof of misbehaviour will be gone when the node ends: %s", problem)
