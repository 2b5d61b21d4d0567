"""Lets a caller take only the results that certain writers have computed.

A signature alone shows who wrote an entry last, and not who computed it. So such a result begins with its *origin*: the
key of its writer, and a hash of its slot. It counts only if that writer has signed all its entries. Any writer can
claim any origin, so `restore` and `keep-data` never sign such a value, and `touch` sees none.
"""

import logging
from collections.abc import Iterable
from hashlib import blake2b
from typing import Final

from quorumcache.core.client.outcome import Found
from quorumcache.core.config.amend import earlier_keys
from quorumcache.core.types.envelopes import ORIGIN, SLOT_HASH_BYTES, preamble_of
from quorumcache.driver.namespace.operations import Operations
from quorumcache.driver.namespace.paging import Joined
from quorumcache.errors import CannotOpen, InvalidValue, Misuse

#: The names of writers, distinct and sorted. Without any, every writer's value counts.
Trust = tuple[str, ...]

_log: Final = logging.getLogger("quorumcache.client")


def checked_trust(names: object) -> Trust:
    """Return the distinct names in order. Raises Misuse."""
    given = list(names) if isinstance(names, Iterable) and not isinstance(names, str) else []
    if not given or not all(isinstance(name, str) for name in given):
        raise Misuse(f'trust is {names!r:.80}: give the names of one or more writers, as trust=["ci"]')
    return tuple(sorted(set(given)))


def trusted_keys(operations: Operations, trust: Trust) -> set[bytes]:
    """Return the present and the rotated keys of these writers. Raises Misuse for an unknown name."""
    configuration = operations.configuration
    writers = [writer for writer in configuration.writers if writer.name in trust]
    if unknown := set(trust).difference(writer.name for writer in writers):
        raise Misuse(
            f"trust names {min(unknown)!r:.80}, but the cluster has no such writer. `quorumcache admin show` lists "
            "them. If the writer was added lately, get the latest cluster file"
        )
    writers += [earlier for name in trust for earlier in earlier_keys(configuration, name)]
    return {writer.key for writer in writers if writer.status != "revoked"}


def origin_of(writer: bytes, slot: bytes) -> bytes:
    """Return the bytes before a result that `writer` has computed for `slot`."""
    return ORIGIN + writer + blake2b(slot, digest_size=SLOT_HASH_BYTES).digest()


def is_signed_by_trusted(operations: Operations, found: Found, trust: Trust) -> bool:
    """Return whether one trusted writer alone has written all entries of a value."""
    writers = _writers_of(operations, found)
    return len(writers) == 1 and writers[0] in trusted_keys(operations, trust)


def is_trusted(operations: Operations, slot: bytes, found: Found, trust: Trust) -> bool:
    """Return whether a writer in `trust` has computed the whole value of `found` for `slot`, or `trust` is empty."""
    if not trust:
        return True
    # `keep-data` does not know to which value a page belongs, so it may sign one that another writer has replaced.
    has_rewritten_page = type(found.salted) is Joined and found.salted.has_rewritten_page
    if has_rewritten_page or not is_signed_by_trusted(operations, found, trust):
        return False
    origin = origin_of(_writers_of(operations, found)[0], slot)
    try:
        return preamble_of(operations.view_of(slot, found)).origin == origin
    except CannotOpen, InvalidValue:
        return False


def _writers_of(operations: Operations, found: Found) -> tuple[bytes, ...]:
    return found.salted.writers if type(found.salted) is Joined else operations.writers_of(found.header)


def note_replaced(operations: Operations, header: bytes, trust: Trust) -> None:
    """Count a result that has replaced the entry with `header`, if a writer outside `trust` had written that."""
    others = set(operations.writers_of(header)) - trusted_keys(operations, trust)
    if not others:
        return
    counts = operations.connection.counts
    counts["untrusted_replaced"] += 1
    if counts["untrusted_replaced"] == 1:
        _log.warning(  # The text names no key, because a key may be a secret.
            "a result in the namespace %r has replaced a value of the writer %s, whom its caller does not trust. If "
            "both cache the same function, give each its own version=, or they may keep replacing each other's "
            'results. counts["untrusted_replaced"] has the total',
            operations.namespace,
            operations.configuration.rights_table.name_of(min(others)),
        )
