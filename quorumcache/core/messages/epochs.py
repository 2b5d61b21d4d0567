"""The messages that move a cluster to its next epoch, and the encoding of configurations in them (§9).

Anybody may send a configuration, so its signatures are checked before it is parsed. core/node/lifecycle/membership.py
has the node's side, and core/epoch_search.py the client's.
"""

import json
from collections.abc import Sequence
from hashlib import blake2b
from typing import Annotated, Final

import msgspec
from msgspec import Meta

from quorumcache.core.config import Configuration, SignedConfiguration, canonical, from_document
from quorumcache.core.config.model import CONFIGURATION_TAG
from quorumcache.core.config.rules import ADMINS_MAX, DIGEST_BYTES, NODES_MAX, fault
from quorumcache.core.messages.shapes import Hash, Reply, Request, Signature
from quorumcache.core.model import Verify
from quorumcache.core.proofs.seals import Seal, Step
from quorumcache.errors import ConfigurationError

#: A configuration as canonical JSON: a thousand writers take about 200 KiB.
DOCUMENT_BYTES_MAX: Final = 4 << 20
#: The most steps in one reply. A peer that is further behind asks again.
STEPS_MAX: Final = 64
#: The most bytes of configurations in one reply. The first configuration is always included.
STEPS_BYTES_MAX: Final = 2 << 20

Document = Annotated[bytes, Meta(max_length=DOCUMENT_BYTES_MAX)]
SealList = Annotated[list[Seal], Meta(max_length=NODES_MAX)]


class Signed(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A configuration, as the canonical bytes that its digest covers, with (administrator's key, signature) pairs."""

    document: Document
    signatures: Annotated[tuple[tuple[Hash, Signature], ...], Meta(max_length=ADMINS_MAX)]


class Shown(msgspec.Struct, array_like=True, frozen=True, forbid_unknown_fields=True):
    """A successor with seals from the previous epoch's nodes. With enough seals, it is a step."""

    successor: Signed
    seals: SealList


class Follow(Request, tag=24):
    """Ask which configurations follow the sender's. With `history`, also ask for the earlier ones."""

    history: bool = False


class FollowReply(Reply, tag=25):
    """The steps after the sender's configuration, the oldest first, as many as fit.

    `sealed` is the successor for which the node has sealed, while it waits for more seals. `before` has the earlier
    configurations, the latest first.
    """

    steps: Annotated[list[Shown], Meta(max_length=STEPS_MAX)]
    sealed: Shown | None
    before: Annotated[list[Document], Meta(max_length=STEPS_MAX)]


class SealEpoch(Request, tag=26):
    """Ask a node to end the request's epoch in favour of `successor`. `seals` are those that the sender has."""

    successor: Signed
    seals: SealList


class SealReply(Reply, tag=27):
    """All seals that the node knows, including its own. `begun` says that it is already in a later epoch."""

    seals: SealList
    begun: bool


def signed_of(signed: SignedConfiguration) -> Signed:
    """Return a signed configuration in the form for messages."""
    return Signed(canonical(signed.configuration), signed.signatures)


def digest_of_document(document: bytes) -> bytes:
    """Return the digest of the configuration with these canonical bytes."""
    return blake2b(CONFIGURATION_TAG + document, digest_size=DIGEST_BYTES).digest()


def read_document(document: bytes) -> Configuration:
    """Return the configuration with these canonical bytes. Raises ConfigurationError.

    Check first that the document is trusted. Parsing takes time, and proves nothing about the author.
    """
    try:
        configuration = from_document(json.loads(document.decode("ascii")))
    except (ValueError, RecursionError, AttributeError) as problem:
        raise ConfigurationError(f"configuration: the received document cannot be parsed: {problem}") from None
    if configuration.digest != digest_of_document(document):
        raise ConfigurationError("configuration: the received document is not in canonical form")
    return configuration


def read_successor(signed: Signed, after: Configuration, verify: Verify) -> SignedConfiguration:
    """Parse and return a received successor, if enough administrators of `after` signed it.

    Raises ConfigurationError otherwise. The caller checks with `check_link` that it may follow.
    """
    message = CONFIGURATION_TAG + digest_of_document(signed.document)
    given = dict(signed.signatures)
    vouching = sum(key in given and verify(key, message, given[key]) for key in after.admins)
    if vouching < after.admins_needed:
        raise fault(
            "signatures",
            f"{vouching} of the administrators of epoch {after.epoch} signed the received successor, "
            f"{after.admins_needed} have to",
        )
    return SignedConfiguration(read_document(signed.document), signed.signatures)


def shown(step: Step) -> Shown:
    """Return a step in the form for messages."""
    return Shown(signed_of(step.successor), list(step.seals))


def read_steps(steps: Sequence[Shown], after: Configuration, verify: Verify) -> list[Step]:
    """Parse and return received steps, the first of which follows `after`. Raises ConfigurationError.

    The caller checks their seals with `follow`.
    """
    found: list[Step] = []
    for each in steps:
        successor = read_successor(each.successor, after, verify)
        found.append(Step(successor, tuple(each.seals)))
        after = successor.configuration
    return found


def packed(steps: Sequence[Step]) -> list[Shown]:
    """Return as many of the first `steps` as fit into a reply."""
    found: list[Shown] = []
    size = 0
    for step in steps[:STEPS_MAX]:
        each = shown(step)
        size += len(each.successor.document) + 160 * len(each.seals)
        if found and size > STEPS_BYTES_MAX:
            break
        found.append(each)
    return found


def packed_documents(configurations: Sequence[Configuration]) -> list[bytes]:
    """Return the canonical bytes of as many of the first `configurations` as fit into a reply."""
    found: list[bytes] = []
    size = 0
    for configuration in configurations[:STEPS_MAX]:
        document = canonical(configuration)
        size += len(document)
        if found and size > STEPS_BYTES_MAX:
            break
        found.append(document)
    return found
