"""Signs, writes and reads a plan of spares (core/config/spares.py).

A signed plan has several successors of one epoch, and nodes must only ever see one of them. So its file is a secret,
and `choose` releases one successor of each epoch. Decision 0050 has the reasons.
"""

from dataclasses import dataclass, field
from functools import lru_cache, partial
from pathlib import Path
from typing import Final, Literal

import msgspec

from quorumcache.core.config import Configuration, SignedConfiguration
from quorumcache.core.config.files import from_document
from quorumcache.core.config.model import to_document
from quorumcache.core.config.spares import PLAN_TAG, Spare, SparePlan
from quorumcache.core.proofs.withdrawals import IsWithdrawn
from quorumcache.errors import ConfigurationError, KeyFileError
from quorumcache.files.disk import replace_file, write_once
from quorumcache.files.secret_file import read_secret
from quorumcache.files.signing import note_signature
from quorumcache.files.text_file import decode_text, read_text
from quorumcache.wire.keys import SigningKey, verify

_PLAN_BYTES_MAX: Final = 16 << 20
_NOTE_BYTES_MAX: Final = 100


@dataclass(frozen=True)
class SignedPlan:
    """A plan with its administrators' signatures."""

    plan: SparePlan
    #: Administrator's key -> digest of the plan or of a successor -> signature.
    signatures: dict[bytes, dict[bytes, bytes]] = field(default_factory=dict, repr=False)

    @property
    def missing_count(self) -> int:
        """Return how many more administrators have to sign."""
        first = self.plan.first
        digest = self.plan.digest
        valid = sum(key in first.admins and verify(key, PLAN_TAG + digest, x) for key, x in self.signatures_of(digest))
        return max(0, first.admins_needed - valid)

    def signatures_of(self, digest: bytes) -> tuple[tuple[bytes, bytes], ...]:
        """Return the keys that signed `digest`, each with its signature. They are not verified here."""
        return tuple((key, signed[digest]) for key, signed in self.signatures.items() if digest in signed)


class _PlanFile(msgspec.Struct, forbid_unknown_fields=True):
    format: Literal["quorumcache spares 1"]
    spares: tuple[Spare, ...]
    replaceable: tuple[str, ...]
    down_s: int
    salt: bytes
    first: dict[str, object]
    signatures: list[tuple[bytes, list[tuple[bytes, bytes]]]]


def sign_plan(signed: SignedPlan, key: SigningKey, record: Path, is_withdrawn: IsWithdrawn) -> SignedPlan:
    """Return the plan with the signatures of `key` added. Arguments and errors are those of `sign_successor`.

    A key signs only one draft for each epoch. The plan counts as that draft in each epoch that it can reach.
    """
    plan = signed.plan
    if key.public not in plan.first.admins:
        raise ConfigurationError(f"the key {key.public.hex()} belongs to no administrator of epoch {plan.first.epoch}")
    own = {plan.digest: key.sign(PLAN_TAG + plan.digest)}
    for before, successors in plan.successors.items():
        note_signature(plan.digest, before, key, record, is_withdrawn)
        own |= {after.digest: key.sign(SignedConfiguration(after).signed_message) for after in successors.values()}
    return SignedPlan(plan, {**signed.signatures, key.public: own})


def choose(signed: SignedPlan, file: Path, before: Configuration, name: str) -> SignedConfiguration:
    """Return the signed successor of `before` that replaces the node `name`, and note this choice beside `file`.

    Raises ConfigurationError if another node was chosen in this epoch, or if the note cannot be written.
    """
    after = signed.plan.successors[before][name]
    note = _note_of(signed.plan, file, before)
    try:
        chosen = name if write_once(note, name) else read_text(note, _NOTE_BYTES_MAX)
    except (OSError, ValueError) as problem:
        raise ConfigurationError(f"{note}: cannot be written or read, so no node was replaced: {problem}") from None
    if chosen != name:
        raise ConfigurationError(
            f"{name} is not replaced, because the replacement of {chosen} has begun in epoch {before.epoch}. A second "
            "one could stop the cluster permanently. Administrators have to withdraw the plan, and replace the node"
        )
    return SignedConfiguration(after, signed.signatures_of(after.digest))


def chosen_in(plan: SparePlan, file: Path, before: Configuration) -> str:
    """Return the node that `choose` has noted for the epoch of `before`, or an empty string.

    Raises ConfigurationError if the note cannot be read.
    """
    note = _note_of(plan, file, before)
    try:
        return read_text(note, _NOTE_BYTES_MAX) if note.exists() else ""
    except (OSError, ValueError) as problem:
        raise ConfigurationError(f"{note}: cannot be read, so no node can be replaced: {problem}") from None


def _note_of(plan: SparePlan, file: Path, before: Configuration) -> Path:
    return file.resolve().with_name("spares.chosen") / f"{plan.digest.hex()}-{before.epoch}"


def write_plan(file: Path, signed: SignedPlan) -> None:
    """Write the plan to a file that only its owner may read. Raises ConfigurationError."""
    plan = signed.plan
    signatures = [(key, list(own.items())) for key, own in signed.signatures.items()]
    limits = (plan.spares, plan.replaceable, plan.down_s, plan.salt)
    content = _PlanFile("quorumcache spares 1", *limits, to_document(plan.first), signatures)
    try:
        replace_file(file, msgspec.json.encode(content).decode() + "\n", mode=0o600)
    except OSError as problem:
        raise ConfigurationError(f"{file}: cannot be written: {problem.strerror}.") from None


def read_plan(file: Path) -> SignedPlan:
    """Return the plan in a file, even if signatures are missing. Raises KeyFileError."""
    hint = "quorumcache admin sign-spares --help says how to make one."
    # An absolute path cannot mean env: or fd:. `choose` needs a file, to write beside it.
    signed, problem = read_secret(file.absolute(), partial(_parse, file), hint=hint, bytes_max=_PLAN_BYTES_MAX)
    if signed is None:
        raise KeyFileError(problem)
    return signed


@lru_cache(maxsize=1)  # The supervisor reads the file every few seconds, and computing all successors takes time.
def _parse(file: Path, content: bytes) -> SignedPlan:
    try:
        read = msgspec.json.decode(decode_text(content), type=_PlanFile)
        plan = SparePlan(from_document(read.first), read.spares, read.replaceable, read.down_s, read.salt)
    except (ValueError, RecursionError, msgspec.DecodeError, ConfigurationError) as problem:
        raise KeyFileError(f"{file}: is not a plan of spares, or is damaged: {problem}") from None
    return SignedPlan(plan, {key: dict(own) for key, own in read.signatures})
