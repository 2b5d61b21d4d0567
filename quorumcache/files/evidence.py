"""Evidence files: a proof of misbehaviour with the configuration that it is about. Anyone can check such a file.

It shows that a writer or a node signed two statements that contradict each other. Each proof has only one
encoding, so changing any bit makes the file invalid.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from hashlib import blake2b
from typing import Annotated, Final

import msgspec

from quorumcache.core.config import Configuration, SignedConfiguration
from quorumcache.core.config.files import TEXT_CHARS_MAX
from quorumcache.core.model import HEADER_BYTES_MAX, Malformed, slot_parts
from quorumcache.core.proofs.certificate import Verifier
from quorumcache.core.proofs.evidence import Proof, Retraction, Verdict, Witnessed, proves
from quorumcache.errors import InvalidProof
from quorumcache.files.trust import Trust, configuration_in, text_of
from quorumcache.wire.codec import Unreadable, decode_whole, encode_whole
from quorumcache.wire.keys import verify

EVIDENCE_FORMAT: Final = "quorumcache evidence 1"
MEMORY_FORMAT: Final = "quorumcache answers 1"
#: The largest evidence file: the text of a configuration, and two headers with the signed data around them.
EVIDENCE_BYTES_MAX: Final = 4 * TEXT_CHARS_MAX + 2 * (HEADER_BYTES_MAX + 4096)


class _File(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    format: Annotated[str, msgspec.Meta(max_length=64)]
    configuration: Annotated[str, msgspec.Meta(max_length=TEXT_CHARS_MAX)]
    proof: Proof


@dataclass(frozen=True, slots=True)
class Conviction:
    """The content of a valid evidence file."""

    configuration: Configuration
    #: "writer" or "node".
    role: str
    #: Name and public key of the convicted writer or node.
    name: str
    key: bytes
    #: The misbehaviour, in words.
    offence: str
    #: The slot that the two statements are about.
    namespace: str
    slot_key: bytes
    field: bytes
    stamp: bytes
    proof: Proof
    #: Public keys of the administrators who signed the configuration.
    admins: tuple[bytes, ...]

    @property
    def file_name(self) -> str:
        """Return a file name that says who is convicted. Proofs of one kind against one key share the name."""
        kind = type(self.proof).__name__.lower()
        suffix = blake2b(self.key + self.configuration.digest, digest_size=4).hexdigest()
        return f"{self.role}-{self.name}-{kind}-{suffix}.evidence"


def make_evidence(proof: Proof, signed: SignedConfiguration) -> bytes:
    """Return the evidence file for a proof under the configuration `signed`. Raises InvalidProof if it is not valid."""
    data = encode_whole(_File(EVIDENCE_FORMAT, text_of(signed), proof))
    check_evidence(data)
    return data


def check_evidence(data: bytes, trust: Trust | None = None) -> Conviction:
    """Return who the evidence file `data` convicts, and of what. Raises InvalidProof, with the reason.

    Without `trust`, the result holds for the convicted key, but the names may be those of anybody's cluster.
    """
    if len(data) > EVIDENCE_BYTES_MAX:
        raise InvalidProof(f"no evidence file has more than {EVIDENCE_BYTES_MAX} bytes")
    try:
        file = decode_whole(data, _File)
    except Unreadable as error:
        raise InvalidProof(f"the evidence cannot be read: {error}") from None
    if file.format != EVIDENCE_FORMAT:
        raise InvalidProof(f"the file is not in the format {EVIDENCE_FORMAT!r}, but in {file.format!r}")
    signed = configuration_in(file.configuration)
    if trust is not None:
        trust.require(signed)
    configuration = signed.configuration
    try:
        verdict = proves(file.proof, Verifier(verify, [configuration]))
        namespace, key, field = slot_parts(verdict.slot)
    except Malformed as error:
        raise InvalidProof(f"the evidence convicts nobody: {error}") from None
    return Conviction(
        configuration,
        verdict.role,
        name_of(configuration, verdict),
        verdict.key,
        verdict.offence,
        namespace.decode("ascii", "backslashreplace"),
        key,
        field,
        verdict.stamp,
        file.proof,
        tuple(admin for admin, _ in signed.signatures),
    )


class _Memory(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    format: Annotated[str, msgspec.Meta(max_length=64)]
    configuration: Annotated[bytes, msgspec.Meta(max_length=32)]
    witnessed: Annotated[list[tuple[int, Witnessed]], msgspec.Meta(max_length=10_000)]


class AnswerCodec:
    """Converts signed answers of nodes to bytes and back. An audit compares them with those of the next audit."""

    def __init__(self, configuration: Configuration) -> None:
        self._configuration = configuration

    def dump(self, memory: Mapping[tuple[int, bytes], Witnessed]) -> bytes:
        """Return the bytes for `memory`, which has the answers by the node's index and the slot."""
        found = [(node, witnessed) for (node, _), witnessed in sorted(memory.items())]
        return encode_whole(_Memory(MEMORY_FORMAT, self._configuration.digest, found))

    def load(self, data: bytes) -> dict[tuple[int, bytes], Witnessed]:
        """Return the answers that `dump` wrote, or none if they are of another configuration.

        Raises InvalidProof if `data` does not come from `dump`.
        """
        try:
            memory = decode_whole(data, _Memory)
        except Unreadable as error:
            raise InvalidProof(f"the nodes' signed answers cannot be read: {error}") from None
        if memory.format != MEMORY_FORMAT:
            raise InvalidProof(f"the file is not in the format {MEMORY_FORMAT!r}, but in {memory.format!r}")
        if memory.configuration != self._configuration.digest:
            return {}
        count = len(self._configuration.nodes)
        return {(node, w.slot): w for node, w in memory.witnessed if 0 <= node < count}


def name_of(configuration: Configuration, verdict: Verdict) -> str:
    """Return the configuration's name for the convicted node or writer, or "unknown" if it does not list the key."""
    key = verdict.key
    convicted = configuration.node_by_key(key) if verdict.role == "node" else configuration.writer_by_key(key)
    return "unknown" if convicted is None else convicted.name


def signed_headers(proof: Proof) -> tuple[bytes, bytes]:
    """Return the headers of the two signed statements. In a retraction, one of them may be empty."""
    first = proof.first
    second = proof.second
    return first.header, second.header


def is_retraction(proof: Proof) -> bool:
    """Return whether the proof shows that a node took back an earlier signed answer."""
    return isinstance(proof, Retraction)
