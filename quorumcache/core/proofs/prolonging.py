"""Keeps a change from reviving an exact value that a reader has seen expire (§17, expiry).

The change needs q votes from before the expiry. A certain miss needs q answers from after it, by nodes without such a
vote. Each node goes by its own clock, and the two quorums share a correct node. So only one of the two can happen.
"""

from typing import Final

from quorumcache.core.model import header_expires_at, header_is_delete

#: This expiry time stands for a tombstone (§18).
ENDED_US: Final = 1


def prolonged_us(header: bytes, before: bytes) -> int:
    """Return the expiry time of `before` if its successor `header` outlives it, or else 0. `before` may be empty."""
    end_us = header_expires_at(before) if before else 0
    if end_us <= ENDED_US or header_is_delete(header):
        return 0
    return 0 if 0 < header_expires_at(header) <= end_us else end_us
