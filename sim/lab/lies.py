"""The lies of real nodes in a few words, for the controls and the picture."""

from typing import Final

from quorumcache.testing.behaviours import BEHAVIOURS

#: These come first in a menu, because a reader sees them best.
_FIRST: Final = ("honest", "forged-value", "stale", "lying-floor", "forged-stamp")
DEEDS: Final = {name: BEHAVIOURS[name].deed for name in (*_FIRST, *BEHAVIOURS)}


def deed_of(lie: str) -> str:
    """Return the description of a lie, which may be a user's own."""
    return DEEDS.get(lie, f"tells {lie:.22}")
