"""Portable proofs: entries with the configurations under which they were certified. Anyone can check such a file.

A proof shows that an authorised writer wrote this value for this key, and that a quorum of the cluster's nodes allowed
it. It says nothing about later writes. Each proof has only one encoding, so changing any bit makes it invalid.

Format 1 has one entry. Format 2 has the root of a large value, and then its pages. A root does not name the content of
its pages, so each page counts as the work of its own signer.
"""

import os
import time
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from typing import Annotated, Final

import msgspec

from quorumcache.core.config import Configuration, NodeInfo, SignedConfiguration, WriterInfo
from quorumcache.core.config.files import TEXT_CHARS_MAX
from quorumcache.core.model import DELETE, PUT, Entry, Header, Malformed, slot_parts
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.proofs.orphans import grants_for
from quorumcache.core.types.envelopes import without_envelope
from quorumcache.errors import InvalidProof, InvalidValue, Misuse
from quorumcache.files.epoch_ends import ended_by_us
from quorumcache.files.trust import Trust, configuration_in, text_of, trust_in_admins, trust_in_cluster
from quorumcache.files.variables import VARIABLES, variable
from quorumcache.wire.codec import Unreadable, decode_whole, encode_whole
from quorumcache.wire.keys import verify

PROOF_PREFIX: Final = "quorumcache proof "
PROOF_FORMAT: Final = PROOF_PREFIX + "1"
LARGE_PROOF_FORMAT: Final = PROOF_PREFIX + "2"
#: The name of the format is within this many bytes from the start of a proof or evidence file.
FORMAT_BYTES_MAX: Final = 64
PROOF_BYTES_MAX: Final = 96 << 20
#: The most pages of one value, and the most epochs in which they were written.
PAGES_MAX: Final = 4096
EPOCHS_MAX: Final = 64

_Format = Annotated[str, msgspec.Meta(max_length=FORMAT_BYTES_MAX)]
_Text = Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]


class _Proof(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    format: _Format
    configuration: _Text
    entry: Entry


class _LargeProof(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    format: _Format
    #: In the order in which the entries first name them.
    configurations: Annotated[list[_Text], msgspec.Meta(max_length=EPOCHS_MAX)]
    entries: Annotated[list[Entry], msgspec.Meta(min_length=2, max_length=1 + PAGES_MAX)]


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
    #: Everybody who has signed a part of the value. The signer of the key's own entry comes first.
    writers: tuple[WriterInfo, ...]
    #: Names of the nodes that granted this write.
    granted_by: tuple[str, ...]
    #: How many writes the writer sent and signed together with this one, including this one.
    batch_count: int
    #: Public keys of the administrators who signed the configuration.
    admins: tuple[bytes, ...]
    #: Whether too many of the granting nodes have left the trusted cluster. Their keys can back-date any write.
    rests_on_former_keys: bool

    @property
    def writer(self) -> str:
        """The writer's name. If several have signed parts of the value, their names with commas between them."""
        return ", ".join(each.name for each in self.writers)

    @property
    def writer_key(self) -> bytes:
        """The writer's public key. It is empty if several have signed parts of the value."""
        return self.writers[0].key if len(self.writers) == 1 else b""


def make_proof(entries: Sequence[Entry], configurations: Sequence[SignedConfiguration]) -> bytes:
    """Return the proof of an entry, or of a root and its pages. Raises InvalidProof if they are not valid.

    `configurations` are those that the entries name, in that order.
    """
    texts = [text_of(signed) for signed in configurations]
    if len(entries) == 1:
        proof = encode_whole(_Proof(PROOF_FORMAT, texts[0], entries[0]))
    else:
        proof = encode_whole(_LargeProof(LARGE_PROOF_FORMAT, texts, list(entries)))
    read_proof(proof, None)
    return proof


def check_proof(
    data: bytes,
    *,
    cluster: str | os.PathLike[str] | SignedConfiguration | None = None,
    trusted_admins: Collection[bytes] | None = None,
    trusted: Collection[bytes] = (),
    admins_needed: int | None = None,
    cluster_id: str | None = None,
) -> ProvenWrite:
    """Return the content of a proof, which has `key`, `value`, `writer` and `written_us`. This asks no node.

        check_proof(proof, cluster="team").writer

    Anybody can create a cluster, so say whom you trust:

    - `cluster`: the cluster's directory, its `cluster.toml`, or a `SignedConfiguration`. The default is
      `QUORUMCACHE_CLUSTER`. The proof is not valid if that file revokes one of its writers.
    - `trusted_admins`: in place of that, the administrators' public keys, of 32 bytes each. `admins_needed` of them
      must have signed the proof's configuration, by default more than half, unless its digest is in `trusted`. Pass
      `cluster_id` if they sign for other clusters too. Keys alone tell nothing about later revocations.

    Raises InvalidProof, with the reason; Misuse if you name nobody; ConfigurationError for an unreadable `cluster`.
    """
    if trusted_admins is None:
        if not (cluster := cluster or variable(VARIABLES["cluster"])):
            raise Misuse(
                "anybody can create a cluster and its proofs, so say whom you trust: pass cluster=... with your "
                f"cluster's directory or file, set {VARIABLES['cluster']}, or pass trusted_admins=..."
            )
        if trusted or admins_needed or cluster_id:
            raise Misuse("trusted, admins_needed and cluster_id need trusted_admins, because a cluster has its own")
        return read_proof(data, trust_in_cluster(cluster))
    if cluster is not None:
        raise Misuse("pass either cluster or trusted_admins")
    needed = admins_needed or trust_in_admins(trusted_admins).admins_needed
    return read_proof(data, Trust(trusted_admins, needed, trusted, cluster_id))


def read_proof(data: bytes, trust: Trust | None) -> ProvenWrite:
    """Do `check_proof`. Without `trust`, the result shows only that the proof agrees with itself."""
    if not isinstance(data, bytes | bytearray | memoryview):
        raise InvalidProof(f"a proof is bytes, and this is {data!r:.40}")
    texts, entries = _decoded(bytes(data))
    chain = [configuration_in(text) for text in texts]
    verifiers = {each.configuration.digest: Verifier(verify, [each.configuration]) for each in chain}
    named = list(dict.fromkeys(entry.certificate.configuration for entry in entries))
    if named != [each.configuration.digest for each in chain]:
        raise InvalidProof("the certificate names another configuration than the one in the proof")
    configurations = {each.configuration.digest: each.configuration for each in chain}
    if trust is not None:
        for signed in chain:
            trust.require(signed)
    headers = []
    writers: dict[bytes, WriterInfo] = {}
    rests_on_former_keys = False
    for entry in entries:
        digest = entry.certificate.configuration
        header, its_writers = _checked(entry, configurations[digest], verifiers[digest])
        headers.append(header)
        writers |= {each.key: each for each in its_writers if each.key not in writers}
        if trust is not None and trust.present is not None:
            _check_in_present(header, configurations[digest], trust)
            rests_on_former_keys |= _is_orphan(entry, configurations[digest], trust.present)
    configuration = chain[0].configuration
    namespace, key, field = slot_parts(headers[0].slot)
    return ProvenWrite(
        configuration,
        namespace.decode("ascii"),
        key,
        field,
        _value_of(entries, headers, configuration),
        headers[0].time_us,
        headers[0].expires_at_us,
        tuple(writers.values()),
        tuple(node.name for node in _granters(entries[0], configuration)),
        entries[0].certificate.count,
        tuple(admin for admin, _ in chain[0].signatures),
        rests_on_former_keys,
    )


def _decoded(data: bytes) -> tuple[list[str], list[Entry]]:
    """Return the configurations and the entries in a proof."""
    try:
        if data.startswith(LARGE_PROOF_FORMAT.encode(), 2):  # After the first bytes of an array and a text.
            large = decode_whole(data, _LargeProof, PROOF_BYTES_MAX)
            found, wanted, content = large.format, LARGE_PROOF_FORMAT, (large.configurations, large.entries)
        else:
            small = decode_whole(data, _Proof)
            found, wanted, content = small.format, PROOF_FORMAT, ([small.configuration], [small.entry])
    except Unreadable as error:
        raise InvalidProof(f"the proof cannot be read: {error}") from None
    if found != wanted:
        raise InvalidProof(f"the file is not in the format {wanted!r}, but in {found!r}")
    return content


def _checked(entry: Entry, configuration: Configuration, verifier: Verifier) -> tuple[Header, list[WriterInfo]]:
    """Return the header of an entry that `configuration` allows, with its author and its signer."""
    try:
        header = verifier.check_entry(entry)
        namespace = slot_parts(header.slot)[0]
    except Malformed as error:
        raise InvalidProof(f"the entry in the proof is not valid: {error}") from None
    if configuration.namespace(namespace) is None:
        raise InvalidProof("the configuration in the proof has no such namespace")
    if configuration.writer_by_key(header.writer) is None:
        raise InvalidProof("the configuration in the proof does not list the writer")
    try:
        verifier.check_right(header, configuration)
    except Malformed as error:
        raise InvalidProof(str(error)) from None
    _check_not_revoked(header, configuration)
    return header, list(filter(None, map(configuration.writer_by_key, _writers_of(header, configuration))))


def _writers_of(header: Header, configuration: Configuration) -> tuple[bytes, ...]:
    """Only nodes check the claim of an author, so the signer counts too."""
    return configuration.writers_of(header.raw, doubts_claims=True)


def _check_not_revoked(header: Header, configuration: Configuration) -> None:
    for writer in filter(configuration.is_revoked, _writers_of(header, configuration)):
        name = configuration.rights_table.name_of(writer)
        raise InvalidProof(f"the writer {name} is revoked in epoch {configuration.epoch}, so its key proves nothing")


def _check_in_present(header: Header, then: Configuration, trust: Trust) -> None:
    """Raise InvalidProof if the trusted cluster has revoked the writer, or the write is later than its epoch."""
    assert trust.present is not None
    _check_not_revoked(header, trust.present)
    ended_us = ended_by_us(trust.file, range(then.epoch, trust.present.epoch)) if trust.file else None
    if ended_us is not None and header.time_us > then.first_floor_us(ended_us):
        raise InvalidProof(
            f"the write is dated {_time_text(header.time_us)}, but its epoch {then.epoch} had ended by "
            f"{_time_text(ended_us)}, as a note beside the cluster file says. It is forged, unless that note is wrong"
        )


def _time_text(time_us: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(time_us // 1_000_000))


def _granters(entry: Entry, configuration: Configuration) -> list[NodeInfo]:
    return [configuration.nodes[grant.node] for grant in grants_for(entry.certificate, entry.position)]


def _is_orphan(entry: Entry, then: Configuration, present: Configuration) -> bool:
    """Return whether at most f of the nodes that have certified `entry` are still members (§9)."""
    granters = _granters(entry, then)
    remaining_count = sum(present.node_by_key(node.key) is not None for node in granters)
    return then.epoch < present.epoch and bool(granters) and remaining_count <= present.f


def _value_of(entries: list[Entry], headers: list[Header], configuration: Configuration) -> bytes | None:
    (first, *pages), (header, *page_headers) = entries, headers
    if header.kind == DELETE and not pages:
        return None
    if slot_parts(header.slot)[2] and not pages:
        return first.value
    # The format of pages is above this layer. Programs know this module's name, so the check stays here.
    from quorumcache.client.large_values.layout import value_in

    if any(each.kind != PUT for each in headers):
        raise InvalidProof("a part of the large value in the proof is a deletion")
    namespace = configuration.namespace(header.namespace)
    is_encrypted = namespace is not None and namespace.encryption == "client"
    parts = [(each.slot, page.value) for each, page in zip(page_headers, pages, strict=True)]
    try:
        return without_envelope(value_in(header.slot, first.value, parts, is_encrypted=is_encrypted))
    except InvalidValue:
        raise InvalidProof("the pages in the proof are not those of its value") from None
