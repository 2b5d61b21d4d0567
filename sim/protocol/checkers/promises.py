"""The words in which commands print checkers. Tables and violations keep each checker's own `name`."""

from collections.abc import Mapping
from typing import Final

from sim.protocol.checkers.base import EXCUSES_SEPARATOR

#: The promises that a user of the cache can notice.
MEANINGS: Final = {
    "integrity": "reads return only values that a writer wrote",
    "freshness": "no read returns a value older than a completed write",
    "linearizability": "the calls on a key fit one order in time",
    "durability": "completed writes are not lost",
    "convergence": "after the faults, all clients read the last write",
    "liveness": "calls end in time, and succeed after the faults",
    "compare-and-set": "only one change replaces each value",
    "transactions": "they are serializable",
    "counters": "totals match the increments",
}
_PROMISES: Final = {"lasting": "durability", "lasting keys": "durability of keys"}


def promise_of(checker: str) -> str:
    """Return the name of the promise that `checker` checks."""
    return _PROMISES.get(checker, checker)


def by_promise(excuses: Mapping[str, str]) -> dict[str, str]:
    """Return the `excuses` of checkers by promise. Those of several checkers of one promise are joined."""
    parts: dict[str, list[str]] = {}
    for checker, excuse in excuses.items():
        parts.setdefault(promise_of(checker), []).extend(filter(None, excuse.split(EXCUSES_SEPARATOR)))
    return {name: EXCUSES_SEPARATOR.join(dict.fromkeys(each)) for name, each in parts.items()}
