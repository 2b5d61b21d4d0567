"""A time to live counts from the write, so it becomes a time only when the write's header is made."""

import msgspec


class Lifetime(msgspec.Struct, frozen=True, gc=False):
    """A time to live that has not begun."""

    length_us: int


#: The end of a value that is about to be written: a `Lifetime`, a cluster time, or 0 for never.
Expiry = Lifetime | int


def expiry_at(expiry: Expiry, cluster_us: int) -> int:
    """Return the expiry time of a value that is written at `cluster_us`."""
    return cluster_us + expiry.length_us if isinstance(expiry, Lifetime) else expiry
