"""A plain description of each lie of `quorumcache.testing`, for the controls and the picture."""

from __future__ import annotations

from typing import Final

#: The lies that a reader can see come first.
DEEDS: Final = {
    "honest": "tells the truth",
    "forged-value": "makes up a value",
    "stale": "shows an old value",
    "lying-floor": "denies that the key exists",
    "forged-stamp": "makes its value look newer",
    "corrupted-certificate": "damages hashes and proofs",
    "withholds-values": "keeps the value to itself",
    "silent": "never answers",
    "slow": "answers late",
    "refuses-everything": "refuses every request",
    "wrong-answers": "answers other questions",
    "garbage-frames": "sends random bytes",
    "equivocating-grants": "promises all to each writer",
    "lying-clock": "reports a wrong time",
    "lying-listing": "lies only in lists of keys",
}


def deed_of(lie: str) -> str:
    """Return the description of a lie, which may be a user's own."""
    return DEEDS.get(lie, f"tells {lie:.22}")
