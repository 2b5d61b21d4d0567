"""The rules for writers that a client otherwise leaves to the nodes which grant a write."""

from quorumcache.core.config import Configuration, Group
from quorumcache.core.model import DELETE, Certificate, Header, Malformed
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.proofs.orphans import has_right
from quorumcache.core.types import FIELD_TYPES
from quorumcache.core.types.base import base_fault, is_base_slot
from quorumcache.core.types.checkpoints import is_checkpoint_slot
from quorumcache.core.types.revoked import is_dropped


class AuthorVerifier(Verifier):
    """A verifier for which no number of grants replaces the writer's right."""

    @property
    def revoked(self) -> frozenset[bytes]:
        """The keys of the writers that are revoked in the latest epoch."""
        return self._latest.revoked

    def check_header(self, raw: bytes, certificate: Certificate, configuration: Configuration, group: Group) -> Header:
        """Do `Verifier.check_header` and `check_author`. Each entry with a certificate passes through here."""
        header = super().check_header(raw, certificate, configuration, group)
        self.check_author(header, configuration)
        return header

    def check_author(self, header: Header, then: Configuration) -> None:
        """Raise Malformed unless the writer of `header` could write it in the epoch `then`, and it still counts.

        A node's checkpoint passes, because a full read needs it to settle its key.
        """
        slot = header.slot
        namespace = then.namespace(header.namespace)
        if namespace is None or (self.removals and self.is_removed(slot, then)):
            raise Malformed("an entry of a namespace that does not exist")
        if not has_right(then, header):
            may_change_epoch = then.is_exact(slot) or then.is_primary(slot)
            if not (may_change_epoch and self.has_had_right(header)):
                raise Malformed("the writer had no right to this write")
        if header.kind != DELETE and is_dropped(self._latest, header.raw):
            raise Malformed("a value of a revoked writer")
        if (kind := FIELD_TYPES.get(namespace.type)) is not None and not is_checkpoint_slot(slot):
            fault = base_fault(header) if is_base_slot(slot) else kind.fault(header)
            if fault:
                raise Malformed(fault)
