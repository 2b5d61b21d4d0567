"""Portable proofs: an entry with the configuration under which it was certified. Anyone can check such a file.

A proof shows that an authorised writer wrote this value for this key, and that a quorum of the cluster's nodes allowed
it. It says nothing about later writes. Each proof has only one encoding, so changing any bit makes it invalid.
"""

from __future__ import annotations

from collections.abc import Collection
from dataclasses import dataclass
from typing import Annotated, Final

import msgspec

from quorumcache.core.config import Configuration, SignedConfiguration
from quorumcache.core.config.files import TEXT_CHARS_MAX, parse_toml, to_toml
from quorumcache.core.model import DELETE, Entry, Malformed, slot_parts, stamp_parts
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.proofs.orphans import grants_for
from quorumcache.core.types.envelopes import without_envelope
from quorumcache.errors import ConfigurationError, InvalidProof
from quorumcache.wire.codec import Unreadable, decode_whole, encode_whole
from quorumcache.wire.keys import verify

PROOF_FORMAT: Final = "quorumcache proof 1"
#: The name of the format is within this many bytes from the start of a proof or evidence file.
FORMAT_BYTES_MAX: Final = 64


class _Proof(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    format: Annotated[str, msgspec.Meta(max_length=64)]
    configuration: Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]
    entry: Entry


@dataclass(frozen=True, slots=True)
class ProvenWrite:
    """The content of a valid proof. All times are in microseconds since 1970."""

    configuration: Configuration
    namespace: str
    key: bytes
    field: bytes
    #: The serialized value, as `get` finds it. None if the write was a delete.
    value: bytes | None
    written_us: int
    #: 0 if the entry never expires.
    expires_at_us: int
    writer: str
    writer_key: bytes
    #: The writer's status in the configuration, for example "revoked".
    writer_status: str
    #: Names of the nodes that granted this write.
    granted_by: tuple[str, ...]
    #: How many writes the writer sent and signed together with this one, including this one.
    batch_count: int
    #: Public keys of the administrators who signed the configuration.
    admins: tuple[bytes, ...]
    #: True if the caller of `check_proof` said which administrators it trusts.
    admins_trusted: bool


def make_proof(entry: Entry, signed: SignedConfiguration) -> bytes:
    """Return the proof of `entry` under the configuration `signed`. Raises InvalidProof if the entry is not valid."""
    proof = encode_whole(_Proof(PROOF_FORMAT, text_of(signed), entry))
    check_proof(proof)
    return proof


def text_of(signed: SignedConfiguration) -> str:
    """Return a configuration as text for a proof, without signatures that do not count.

    Such signatures could be changed without making the proof invalid.
    """
    configuration = signed.configuration
    message = signed.signed_message
    good = {admin: s for admin, s in signed.signatures if admin in configuration.admins and verify(admin, message, s)}
    return to_toml(SignedConfiguration(configuration, tuple(good.items())))


def require_trusted(
    signed: SignedConfiguration,
    trusted_admins: Collection[bytes] | None,
    trusted: Collection[bytes],
    admins_needed: int,
    cluster_id: str | None = None,
) -> None:
    """Raise InvalidProof if too few of the `trusted_admins` signed the configuration.

    Every configuration passes if `trusted_admins` is None, and so does one whose digest is in `trusted`.
    But with a `cluster_id`, it has to be of that cluster.
    """
    admins = {admin for admin, _ in signed.signatures}
    configuration = signed.configuration
    needs_admins = trusted_admins is not None and configuration.digest not in trusted
    if needs_admins and len(admins & set(trusted_admins or ())) < max(admins_needed, configuration.admins_needed):
        raise InvalidProof(
            f"the configuration in the proof (cluster {configuration.cluster_id}, epoch {configuration.epoch}) is not "
            "signed by the administrators you trust: it is forged, or of another cluster. If your cluster had other "
            "administrators then, check it with the cluster file of that epoch"
        )
    if cluster_id not in (None, configuration.cluster_id):
        raise InvalidProof(f"it comes from the cluster {configuration.cluster_id}, and not from {cluster_id}")


def check_proof(
    data: bytes,
    *,
    trusted_admins: Collection[bytes] | None = None,
    trusted: Collection[bytes] = (),
    admins_needed: int = 1,
    cluster_id: str | None = None,
) -> ProvenWrite:
    """Return the content of the proof `data`. Raises InvalidProof, with the reason, if it is not valid.

    `trusted_admins` are 32-byte public keys. Enough of them must have signed the configuration, unless its digest is in
    `trusted`. Without `trusted_admins`, the result only shows that the proof is consistent. The caller then has to
    judge whether the administrators in it are the right ones.

    Pass your own configuration's `admins_needed`. Otherwise one administrator could forge a configuration that asks for
    only one signature. Pass its `cluster_id` too, because your administrators may also sign for other clusters.
    """
    try:
        proof = decode_whole(data, _Proof)
    except Unreadable as error:
        raise InvalidProof(f"the proof cannot be read: {error}") from None
    if proof.format != PROOF_FORMAT:
        raise InvalidProof(f"the file is not in the format {PROOF_FORMAT!r}, but in {proof.format!r}")
    signed = configuration_in(proof.configuration)
    configuration = signed.configuration
    admins = tuple(admin for admin, _ in signed.signatures)
    require_trusted(signed, trusted_admins, trusted, admins_needed, cluster_id)
    entry = proof.entry
    verifier = Verifier(verify, [configuration])
    if entry.certificate.configuration != configuration.digest:
        raise InvalidProof("the certificate names another configuration than the one in the proof")
    try:
        header = verifier.check_entry(entry)
        namespace, key, field = slot_parts(header.slot)
    except Malformed as error:
        raise InvalidProof(f"the entry in the proof is not valid: {error}") from None
    if configuration.namespace(namespace) is None:
        raise InvalidProof("the configuration in the proof has no such namespace")
    writer = configuration.writer_by_key(header.writer)
    if writer is None:
        raise InvalidProof("the configuration in the proof does not list the writer")
    try:
        verifier.check_right(header, configuration)
    except Malformed as error:
        raise InvalidProof(str(error)) from None
    return ProvenWrite(
        configuration,
        namespace.decode("ascii"),
        key,
        field,
        None if header.kind == DELETE else entry.value if field else without_envelope(entry.value),
        stamp_parts(header.stamp)[0],
        header.expires_at_us,
        writer.name,
        writer.key,
        writer.status,
        tuple(configuration.nodes[grant.node].name for grant in grants_for(entry.certificate, entry.position)),
        entry.certificate.count,
        admins,
        trusted_admins is not None,
    )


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
