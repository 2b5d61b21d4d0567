"""Names the writer that keeps a key from being written, so that operators know whom to revoke (§4, blocked keys).

Each node names a writer in its refusal. A client shows that name only if more than f nodes agree on it.
"""

from collections import Counter
from collections.abc import Iterable
from typing import Final

from quorumcache.core.config import Configuration
from quorumcache.core.model import header_salted_bytes, header_writer

#: A node looks at this many of the latest fields or promises, so that a refusal stays cheap.
SAMPLE_MAX: Final = 64
_NAMES: Final = "; mostly by "
#: The longest detail of a `Refusal`.
_DETAIL_MAX: Final = 200


def with_blame(detail: str, headers: Iterable[bytes], configuration: Configuration, *, by_size: bool = False) -> str:
    """Return the `detail` of a node's refusal, with the name of the writer who has signed most of `headers`.

    With `by_size`, each header counts by the size of its entry.
    """
    counts = Counter[bytes]()
    for raw in headers:
        counts[header_writer(raw)] += len(raw) + header_salted_bytes(raw) if by_size else 1
    for key, count in counts.most_common(1):
        if 2 * count > counts.total() and (writer := configuration.writer_by_key(key)) is not None:
            named = detail + _NAMES + writer.name
            return named if len(named) <= _DETAIL_MAX else detail
    return detail


def without_blame(detail: str) -> str:
    """Return `detail` without a name from `with_blame`, because one node's word proves nothing."""
    return detail.partition(_NAMES)[0]


def blamed_in(details: Iterable[str], configuration: Configuration, own: bytes | None) -> str:
    """Do the same as `blame_text` for the `details` of refusals, one from each node."""
    names = [name for detail in details if (name := detail.partition(_NAMES)[2])]
    keys = {writer.name: writer.key for writer in configuration.writers} if len(names) > configuration.f else {}
    return blame_text((keys[name] for name in names if name in keys), configuration, own)


def blame_text(named: Iterable[bytes], configuration: Configuration, own: bytes | None) -> str:
    """Return the end of an error that names a writer, or an empty string.

    `named` has one public key from each node. The client's `own` key does not count.
    """
    for key, count in Counter(key for key in named if key != own).most_common(1):
        if count > configuration.f and (writer := configuration.writer_by_key(key)) is not None:
            return f". {count} nodes name the writer {writer.name} as the cause. If it misbehaves, revoke it"
    return ""
