"""Reads a value with all that its portable proof needs: its certified entries, and their signed configurations."""

from collections.abc import Sequence

from quorumcache.client.large_values.layout import layout_of
from quorumcache.client.large_values.pages import PageReader, joined
from quorumcache.client.large_values.values import ROOT_TRIES
from quorumcache.core.client.outcome import Found, Missed, Outcome, header_of
from quorumcache.core.config import SignedConfiguration
from quorumcache.core.model import SALT_BYTES
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.namespace.paging import is_root
from quorumcache.driver.scopes.scope import as_barrier
from quorumcache.errors import ConfigurationError, InvalidValue, Unavailable
from quorumcache.files.proof import PAGES_MAX, make_proof
from quorumcache.files.signing import history_beside


@as_barrier
async def read_certified(operations: Operations, slot: bytes) -> tuple[Outcome, list[Found]]:
    """Return the outcome of a read with the whole value, and the entries for `proof_of`. Raises as `get` does."""
    outcome = await operations.read(slot, True)
    for _ in range(ROOT_TRIES):
        if type(outcome) is not Found:
            return outcome, []
        if not is_root(outcome.salted):
            return outcome, [outcome]
        root = outcome
        whole, pages = await _read_pages(operations, slot, root)
        if type(whole) is Found:
            return whole, [root, *pages]
        outcome = await operations.read(slot, True)
        if header_of(outcome) == root.header:
            return whole, []
    raise Unavailable(f"others replaced the large value {ROOT_TRIES} times while it was read: try again")


async def _read_pages(operations: Operations, slot: bytes, root: Found) -> tuple[Found | Missed, list[Found]]:
    layout = layout_of(slot, root.salted[SALT_BYTES:])
    if len(layout.numbers) > PAGES_MAX:
        raise InvalidValue(f"the stored value has more than {PAGES_MAX} pages, which no client makes")
    slots = layout.parts(is_exact=operations.is_exact)
    parts = await operations.in_loop(lambda space: PageReader().read(space, slots, full=True))
    if isinstance(parts, Missed):
        return parts, []
    return joined(operations, layout, root, parts), parts[len(parts) - len(layout.numbers) :]


def proof_of(operations: Operations, parts: Sequence[Found]) -> bytes:
    """Return the proof of the entries that `read_certified` has found. Raises Unavailable and ConfigurationError."""
    entries = [part.entry for part in parts if part.entry is not None]
    if len(entries) < len(parts):
        raise Unavailable(
            "an unfinished transaction holds the key, so there is no proof. First read the key with a client "
            "that may write it: that read ends the transaction"
        )
    digests = dict.fromkeys(entry.certificate.configuration for entry in entries)
    return make_proof(entries, [_signed_with(operations, digest) for digest in digests])


def _signed_with(operations: Operations, digest: bytes) -> SignedConfiguration:
    known = operations.engine.signed
    file = operations.engine.cluster_file
    if digest not in known and file is not None:
        known.update((signed.configuration.digest, signed) for signed in history_beside(file))
    if digest not in known:
        raise ConfigurationError(
            "the value was written in an earlier epoch, whose signed configuration this client does not have: put "
            "the cluster file of that epoch beside the current one, as cluster-epoch-N.toml, and try again"
        )
    return known[digest]
