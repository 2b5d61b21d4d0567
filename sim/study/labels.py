"""The words and units that an axis shows for a column of a sweep."""

import re
from typing import Final

_UNITS: Final = {"ms": "ms", "s": "s", "mib": "MiB", "percent": "%"}
_WORDS: Final = {"available": "availability", "p50": "median latency", "p99": "p99 latency", "ops": "calls"}
_LABELS: Final = {
    "hit": "hit ratio",
    "lost_update_share": "share of lost updates",
    "conflict_share": "share of refused writes",
    "siblings_mean": "siblings in a read",
    "wrong_read_share": "share of wrong reads",
    "stale_max_ms": "longest staleness (ms)",
    "writes_per_s": "writes a second",
    "lie_percent": "answers with a lie (%)",
    "op_time_ms": "timeout of a call (ms)",
    "grace_ms": "grace time (ms)",
    "virtual_s": "virtual time (s)",
    "wall_s": "real time (s)",
}
#: For the columns whose name does not explain their values: the words for False and True.
_MEANINGS: Final = {"majority": ("quorumcache", "majority quorum"), "is experiment": ("search for bugs", "experiment")}


def meaning_of(column: str, *, is_true: bool) -> str:
    """Return the words for True or False in a column."""
    label = label_for(column)
    return _MEANINGS.get(label, (f"{label}: no", f"{label}: yes"))[is_true]


def label_for(column: str) -> str:
    """Return the label of a column, as in "write median latency (ms)" for `write_p50_ms`."""
    name = re.sub("^(config|chosen|value)_", "", column)
    words = [_WORDS.get(word, word) for word in name.split("_")]
    if len(words) > 1 and words[-1] in _UNITS:
        words[-1] = f"({_UNITS[words[-1]]})"
    return _LABELS.get(name) or " ".join(words)
