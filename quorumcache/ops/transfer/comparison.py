"""Compares the source with the cluster, or with the cluster's limits. Nothing here writes."""

import time
from collections import Counter
from collections.abc import Sequence
from typing import Final

from quorumcache.ops.transfer.copier import extra_keys
from quorumcache.ops.transfer.fingerprints import MISSING, Fingerprint, excess_of_name, summarize
from quorumcache.ops.transfer.functions import libraries_of
from quorumcache.ops.transfer.pair import DatabaseSelection, Pair
from quorumcache.ops.transfer.report import TransferReport, quoted
from quorumcache.ops.transfer.server import Server
from quorumcache.ops.transfer.values import read_groups, read_values
from quorumcache.ops.transfer.writer import UNFINISHED

EQUAL: Final = "Equal"
LEFT_BEHIND: Final = "Cannot move"
LACKING: Final = "Missing in the cluster"
DIFFERENT: Final = "Different"
EXTRA: Final = "Only in the cluster"
#: The topics that make an import incomplete.
SHORTFALLS: Final = (LEFT_BEHIND, LACKING, DIFFERENT)


async def compare_all(pair: Pair) -> None:
    """Count each key and library of both sides in the report."""
    report = pair.report
    done = 0
    counts = await pair.selection.key_counts(pair.source)
    for database in counts:
        async for keys in pair.source.scan(database):
            report.counts[EQUAL] += await compare(pair, database, keys)
            done += len(keys)
            report.show(f"Comparing: {done:,} of about {max(done, sum(counts.values())):,} keys")
    async for database, keys in extra_keys(pair):
        number = pair.selection.target_of(database)
        times = await pair.target.ask(number, [("PEXPIRETIME", key) for key in keys])
        for key, expires_ms in zip(keys, times, strict=True):
            if not isinstance(expires_ms, int) or expires_ms == -1 or expires_ms > pair.now_ms:
                report.key(EXTRA, number, key)
        report.show("Looking for keys that only the cluster has")
    wanted = await libraries_of(pair.source) if pair.selection.has_functions else {}
    present = await libraries_of(pair.target) if wanted else {}
    for name, code in wanted.items():
        if present.get(name) != code:
            report.note(DIFFERENT if name in present else LACKING, f"library {quoted(name)}")


async def compare(pair: Pair, database: int, keys: Sequence[bytes]) -> int:
    """Report those `keys` that differ. Return how many exist and are equal."""
    began_s = time.monotonic()
    equal, differences = await _differences(pair, database, [key for key in keys if key != UNFINISHED], 0)
    # A field may have expired between the reads of both sides. So leave out those that could do so again.
    horizon_ms = pair.now_ms + int(2000 * (time.monotonic() - began_s)) + 1000
    more, differences = await _differences(pair, database, list(differences), horizon_ms)
    for key, (topic, reason) in differences.items():
        pair.report.key(topic, database, key, reason)
    return equal + more


async def survey(source: Server, selection: DatabaseSelection, report: TransferReport) -> tuple[Counter[str], int]:
    """Report the keys that cannot move. Return the number of the others by type, and their bytes."""
    kinds = Counter[str]()
    size_bytes = 0
    counts = await selection.key_counts(source)
    for database in counts:
        async for keys in source.scan(database):
            async for values in read_groups(source, database, keys):
                for value in values:
                    summary = await summarize(value)
                    name_excess = excess_of_name(value.key, selection.target_of(database))
                    if reason := summary.problem or name_excess or summary.excess:
                        report.key(LEFT_BEHIND, database, value.key, reason)
                    elif summary.fingerprint != MISSING:
                        kinds[value.kind] += 1
                        size_bytes += len(value.key) + summary.size_bytes
                report.show(f"Checking: {kinds.total():,} of about {sum(counts.values()):,} keys")
    return kinds, size_bytes


async def _differences(
    pair: Pair, database: int, keys: list[bytes], horizon_ms: int
) -> tuple[int, dict[bytes, tuple[str, str]]]:
    """Return the number of equal keys, and the topic and reason for each other key."""
    number = pair.selection.target_of(database)
    equal = 0
    found = {}
    async for values in read_groups(pair.source, database, keys):
        for value, copy in zip(values, await read_values(pair.target, number, values), strict=True):
            wanted = await summarize(value, horizon_ms)
            present = await summarize(copy, horizon_ms)
            now_ms = pair.now_ms
            ours = present.fingerprint.at(now_ms)
            theirs = wanted.fingerprint.at(now_ms)
            if ours == theirs and not wanted.problem and not present.problem:
                equal += theirs != MISSING
            elif reason := wanted.problem or excess_of_name(value.key, number) or wanted.excess:
                if theirs != MISSING:
                    found[value.key] = (LEFT_BEHIND, reason)
            elif ours == MISSING:
                found[value.key] = (LACKING, "")
            else:
                found[value.key] = (DIFFERENT, present.problem or _difference(theirs, ours))
    return equal, found


def _difference(wanted: Fingerprint, present: Fingerprint) -> str:
    if wanted == MISSING:
        return "the source no longer has the key"
    if wanted.kind != present.kind:
        return f"a {wanted.kind} at the source, and a {present.kind} in the cluster"
    return "the time to live" if wanted._replace(expires_ms=present.expires_ms) == present else "the value"
